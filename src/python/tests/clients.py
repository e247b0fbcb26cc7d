"""Clients that read, write, retry on other nodes and replace what others wrote, and the record of what they were told."""

import asyncio
import collections
import os
import random

import sloop
from checker import BLIND, CONTEXT, DONE, REFUSED, SIBLING, KeyHistory, Read, Try, Violation, Write
from nodes import PORT, starved

HOT_KEYS, COLD_KEYS = 50, 500
TRIES_MAX = 4
# Between two steps of a client. 16 clients at this pace leave a machine of two cores half idle.
STEP_PAUSE_SECONDS = 0, 0.02
# docs/PROTOCOL.md promises an answer within this time after the deadline.
LATE_MAX = 0.5
# The judge's process is late by itself when its timer of 10 ms takes longer than this.
STALL_MIN = 0.03
# Failures that nodes may answer to well-formed requests under these faults.
EXPECTED_FAILURES = {20, 21, 22, 100, 102, 103, 200}


class Unanswered(Exception):
    """No answer came while the client waited, or the connection broke. The request may have been done."""


class NotSent(Exception):
    """There was no connection, so the node has never seen the request."""


class Connection:
    """Calls to one node, any number at once."""

    def __init__(self, node, record):
        self.node, self.record = node, record
        self.last, self.calls, self.writer = 0, {}, None

    async def open(self):
        reader, self.writer = await asyncio.open_connection(self.node.address, PORT)
        self.writer.write(sloop.hello())
        head = await reader.readexactly(6)
        sloop.Reader(await reader.readexactly(int.from_bytes(head[4:], "little"))).greeting()
        self.schedule = self.node.open_schedule()
        self.reading = asyncio.create_task(self._read(reader))

    async def _read(self, reader):
        try:
            while True:
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "little"))
                self._take(sloop.Reader(frame))
        except (OSError, asyncio.IncompleteReadError) as error:
            self._break(f"the connection broke: {error}")
        except sloop.ProtocolError as error:
            self.record.violations.append(Violation("an answer breaks the protocol", detail=f"{self.node.name}: {error}"))
            self._break(f"an answer broke the protocol: {error}")

    def _take(self, fields):
        id, kind = fields.u64(), fields.u8()
        answer = fields.outcome(kind)
        fields.end()
        if id == 0:
            raise ConnectionError(f"the node closes it: {answer}")
        if id not in self.calls:
            raise sloop.ProtocolError(f"call {id} is answered twice, or was never sent")
        sent, deadline_ms, starved_before, future = self.calls.pop(id)
        self._judge_delay(sent, deadline_ms, starved_before)
        future.set_result(answer)

    def _judge_delay(self, sent, deadline_ms, starved_before):
        """Judges how late an answer is that comes now. Time in which the node or this process could not run is no
        fault of the node."""
        now, starved_after = self.record.now(), starved(self.schedule)
        late = now - sent - deadline_ms / 1000
        if late <= 0 or starved_before is None or starved_after is None:
            return
        late -= self.node.paused_between(sent, now) + self.record.stalled_between(sent, now)
        late -= starved_after - starved_before
        answered = f"{self.node.name} answered at {now:.3f} s a call of {sent:.3f} s with a deadline of {deadline_ms} ms"
        self.record.latest = max(self.record.latest, (late, answered))
        if late > LATE_MAX:
            detail = f"{answered}: {late:.2f} s late, though it had a processor"
            self.record.violations.append(Violation("an answer is late", detail=detail))

    def _break(self, why):
        for *_, future in self.calls.values():
            future.set_exception(Unanswered(why))
        self.calls.clear()
        self.close()

    def close(self):
        if self.writer is not None:
            self.writer.close()
            self.writer = None

    def call(self, call, deadline_ms):
        """Sends a call that has this deadline. The future gets the answer, however late it comes."""
        self.last += 1
        future = asyncio.get_running_loop().create_future()
        # Nobody may be waiting any more when the connection breaks.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        self.calls[self.last] = self.record.now(), deadline_ms, starved(self.schedule), future
        self.writer.write(sloop.frame(self.last, call))
        return future


class Connections:
    """One connection to each node, opened when it is needed."""

    def __init__(self, record):
        self.record, self.open, self.opening = record, {}, collections.defaultdict(asyncio.Lock)

    async def call(self, node, call, deadline_ms):
        """Sends a call; see `Connection.call`."""
        async with self.opening[node]:
            connection = self.open.get(node)
            if connection is None or connection.writer is None:
                connection = Connection(node, self.record)
                try:
                    await asyncio.wait_for(connection.open(), 1)
                except (OSError, asyncio.IncompleteReadError, asyncio.TimeoutError, sloop.Failure) as error:
                    connection.close()
                    raise NotSent(f"no connection: {error!r}") from error
                self.open[node] = connection
        return connection.call(call, deadline_ms)

    def close(self):
        for connection in self.open.values():
            connection.reading.cancel()

    def unanswered(self):
        """Calls without an answer on connections that stand: (node, when it was sent, its deadline)."""
        for node, connection in self.open.items():
            for sent, deadline_ms, *_ in connection.calls.values():
                yield node, sent, deadline_ms


class Record:
    """What all clients did and were told in one round, and the violations that showed while it ran."""

    def __init__(self, cluster, ring, number):
        self.now, self.copies = cluster.now, ring.copies
        self.keys = [b"%d:hot:%d" % (number, at) for at in range(HOT_KEYS)]
        self.keys += [b"%d:cold:%d" % (number, at) for at in range(COLD_KEYS)]
        self.histories = {key: KeyHistory(key) for key in self.keys}
        self.owners = {key: ring.owners_of(key) for key in self.keys}
        # Nobody writes blindly to half of the keys: there the judge knows exactly what replaced what. On another quarter
        # blind writes go to owners only, so that the judge knows when each of them ended.
        self.blind_keys, self.owner_only_keys = set(self.keys[1::2]), set(self.keys[1::4])
        self.writes, self.violations, self.counts = [], [], collections.Counter()
        # The latest answer after its deadline: (seconds, text).
        self.latest, self.stalls = (0.0, "every answer came before its deadline"), []
        # Keys whose last write was retried: the next client reads and replaces it.
        self.retried = collections.deque()

    async def watch_own_process(self):
        """Notes when this process did not get to run, so that no node is blamed for it."""
        while True:
            before = self.now()
            await asyncio.sleep(0.01)
            if self.now() - before > STALL_MIN:
                self.stalls.append((before + 0.01, self.now()))

    def stalled_between(self, start, end):
        return sum(max(0.0, min(end, to) - max(start, since)) for since, to in self.stalls[-100:])

    def begin_write(self, key, is_delete, basis, seen, source):
        write = Write(len(self.writes), key, is_delete, basis, seen, source)
        self.writes.append(write)
        self.histories[key].writes.append(write)
        return write

    def begin_try(self, write, node):
        one = Try(node.name, self.now(), is_forwarded=node.name not in self.owners[write.key])
        write.tries.append(one)
        return one

    def end_try(self, write, one, done):
        """Notes how one try of a write ended, also when no client waits for it any more."""
        one.ended = self.now()
        if done.exception() is not None:
            one.told = str(done.exception())
            return
        answer = done.result()
        if isinstance(answer, sloop.Failure):
            one.told = str(answer)
            if answer.nothing_written:
                one.outcome = REFUSED
            self.note_failure(write.key, answer, (write,))
            return
        one.outcome, level = DONE, answer.level
        if answer.remembered:
            one.told = "was done before"
        else:
            one.told = f"done, stored by {level.owners} owners and {level.fallbacks} fallbacks"
            one.owners, one.superseded = level.owners, None if answer.incomplete else answer.superseded
            self.histories[write.key].by_dot[answer.dot] = write
        self.histories[write.key].acknowledge(write, one)

    def note_failure(self, key, failure, writes=()):
        self.counts[f"code {failure.code}"] += 1
        if failure.code not in EXPECTED_FAILURES:
            self.violations.append(Violation("a well-formed request is refused", key, writes, str(failure)))

    def end_read(self, key, node, sent, found):
        """The writes whose values a read has shown."""
        history, shown = self.histories[key], []
        for sibling in found.siblings:
            number, _, _ = sibling.value.partition(b":")
            write = self.writes[int(number)] if number.isdigit() and int(number) < len(self.writes) else None
            if write is None or write.key != key or write.value() != sibling.value:
                detail = f"{node.name} showed {sibling.value!r}"
                self.violations.append(Violation("a read shows a value that nobody wrote", key, detail=detail))
                continue
            history.by_dot[sibling.dot] = write
            shown.append(write)
        read = Read(node.name, sent, found.level.owners, tuple(shown))
        history.reads.append(read)
        self.violations.extend(history.judge_read(read, self.copies))
        return read.shown


class Client:
    def __init__(self, number, cluster, record, seed):
        self.nodes, self.record = cluster.nodes, record
        self.random = random.Random(f"{seed} {record.keys[0]} {number}")
        self.connections, self.late_tries = Connections(record), []

    async def run(self, is_over):
        while not is_over():
            await self._step()
            await asyncio.sleep(self.random.uniform(*STEP_PAUSE_SECONDS))
        await asyncio.gather(*self.late_tries)

    async def _step(self):
        retried = self.record.retried
        if retried and self.random.random() < 0.5:
            return await self._replace(retried.popleft(), is_delete=self.random.random() < 0.5)
        is_hot = self.random.random() < 0.75
        key = self.random.choice(self.record.keys[:HOT_KEYS] if is_hot else self.record.keys[HOT_KEYS:])
        is_blind = key in self.record.blind_keys
        steps = [
            (25, lambda: self._read(key)),
            (30, lambda: self._replace(key, is_delete=False)),
            (12, lambda: self._replace(key, is_delete=True)),
            (12, lambda: self._write_twice(key, self.random.choice([CONTEXT, SIBLING] + [BLIND] * is_blind))),
            (8, lambda: self._write(key, SIBLING)),
            (20 * is_blind, lambda: self._write(key, BLIND)),
            (4 * is_blind, lambda: self._write(key, BLIND, is_delete=True)),
        ]
        weights, actions = zip(*steps)
        await self.random.choices(actions, weights)[0]()

    async def _read(self, key):
        """The context of a read, the writes that it showed, and a text that says where; None if no read succeeded."""
        for _ in range(TRIES_MAX):
            node, sent, deadline_ms = self.random.choice(self.nodes), self.record.now(), self._draw_deadline()
            try:
                future = await self.connections.call(node, sloop.get(key, deadline=deadline_ms / 1000), deadline_ms)
                answer = await self._wait(future, deadline_ms)
            except (Unanswered, NotSent):
                continue
            self.record.counts["reads"] += 1
            if isinstance(answer, sloop.Failure):
                self.record.note_failure(key, answer)
                continue
            shown = self.record.end_read(key, node, sent, answer)
            return answer.context, shown, f"the read of {sent:.3f} s on {node.name}, which showed {numbers(shown)}"
        return None

    async def _replace(self, key, is_delete):
        if (read := await self._read(key)) is not None:
            context, seen, source = read
            await self._write(key, CONTEXT, context, seen, source, is_delete)

    async def _write_twice(self, key, basis):
        """Writes, and replaces or deletes that with the context of the answer."""
        read = await self._read(key) if basis is CONTEXT else (None, (), "")
        if read is None:
            return
        first, answer = await self._write(key, basis, *read)
        if answer is not None:
            source, is_delete = f"the answer to #{first.number}", self.random.random() < 0.5
            await self._write(key, CONTEXT, answer.context, (first,), source, is_delete)

    async def _write(self, key, basis, context=None, seen=(), source="", is_delete=False):
        """One operation, tried until it is done or must not be tried again: (write, its answer or None)."""
        write = self.record.begin_write(key, is_delete, basis, seen, source)
        causality = {BLIND: sloop.BLIND, SIBLING: sloop.SIBLING, CONTEXT: context}[basis]
        operation = os.urandom(8) if self.random.random() < 0.8 else b""
        self.record.counts["writes"] += 1
        nodes = self.nodes
        if basis is BLIND and key in self.record.owner_only_keys:
            nodes = [node for node in nodes if node.name in self.record.owners[key]]
        node = self.random.choice(nodes)
        for attempt in range(TRIES_MAX):
            answer = await self._try(write, node, causality, operation, attempt > 0)
            node = self.random.choice([other for other in nodes if other is not node])
            if isinstance(answer, sloop.Written):
                if attempt > 0:
                    self.record.retried.append(key)
                if operation and self.random.random() < 0.05:
                    self.late_tries.append(asyncio.create_task(self._try_late(write, node, causality, operation)))
                return write, answer
            if not operation and write.tries[-1].outcome is not REFUSED:
                break
        return write, None

    async def _try_late(self, write, node, causality, operation):
        """Retries a write that is done already, as a client does that has missed the answer."""
        await asyncio.sleep(self.random.uniform(0.1, 3))
        await self._try(write, node, causality, operation, True)

    async def _try(self, write, node, causality, operation, is_retry):
        """The answer of the node; None if there is none in time."""
        one, deadline_ms = self.record.begin_try(write, node), self._draw_deadline()
        terms = {"operation": operation, "retry": is_retry, "deadline": deadline_ms / 1000}
        if write.is_delete:
            call = sloop.delete(write.key, causality, **terms)
        else:
            call = sloop.put(write.key, write.value(), causality, **terms)
        try:
            future = await self.connections.call(node, call, deadline_ms)
        except NotSent as error:
            one.outcome, one.told = REFUSED, str(error)
            return None
        future.add_done_callback(lambda done: done.cancelled() or self.record.end_try(write, one, done))
        try:
            return await self._wait(future, deadline_ms)
        except Unanswered as error:
            one.told = str(error)
            return None

    def _draw_deadline(self):
        return self.random.choice([500, 1000, 2000])

    async def _wait(self, future, deadline_ms):
        """The answer, if it comes while this client is patient. One in three goes elsewhere long before the deadline."""
        patience = self.random.uniform(0.1, 0.4) if self.random.random() < 0.3 else deadline_ms / 1000 + LATE_MAX
        done, _ = await asyncio.wait([future], timeout=patience)
        if not done:
            raise Unanswered(f"no answer within {patience:.2f} s")
        return future.result()


def numbers(writes):
    return " ".join(f"#{write.number}" for write in writes) or "nothing"
