"""The workload: clients that read, write, overwrite and retry on other nodes, and the recorder of their history."""

import asyncio
import collections
import os
import random

import raw
import sloop
from checker import BLIND, CONTEXT, DONE, REJECTED, SIBLING, Attempt, KeyHistory, Read, Violation, Write
from namespaces import run_queue_delay
from sloop._protocol import ANY_CORE, handshake

HOT_KEYS, COLD_KEYS = 50, 500
MAX_ATTEMPTS = 4
# The think time between two steps of a client. With it, 16 clients leave a two-core machine half idle.
THINK_SECONDS = 0, 0.02
# docs/reference/protocol.md guarantees a response within this many seconds after the deadline.
MAX_OVERRUN = 0.5
# This process counts as stalled when a 10 ms timer takes longer than this.
STALL_THRESHOLD = 0.03
# The error codes that nodes may return for well-formed requests under these faults.
EXPECTED_ERRORS = {20, 21, 22, 100, 102, 103, 104, 200}
TOO_LATE = 105
# The resolution with which a node learns how long a request has waited in its socket, in seconds.
KERNEL_TICK = 0.01


class NoResponse(Exception):
    """The client timed out, or the connection broke. The request may have been executed."""


class NotSent(Exception):
    """There was no connection, so the node never received the request."""


class Connection:
    """A multiplexed connection to one node."""

    def __init__(self, node, recorder):
        self.node = node
        self.recorder = recorder
        self.last_id = 0
        self.requests = {}
        self.writer = None

    async def open(self):
        reader, self.writer = await asyncio.open_connection(self.node.ip, self.node.port)
        self.writer.write(handshake(b"", ANY_CORE))
        head = await reader.readexactly(6)
        raw.Reader(await reader.readexactly(int.from_bytes(head[4:], "little"))).handshake_reply()
        self.schedstat = self.node.open_schedstat()
        self.reading = asyncio.create_task(self._read(reader))

    async def _read(self, reader):
        try:
            while True:
                frame = await reader.readexactly(int.from_bytes(await reader.readexactly(4), "little"))
                self._on_frame(raw.Reader(frame))
        except (OSError, asyncio.IncompleteReadError) as error:
            self._fail(f"the connection broke: {error}")
        except sloop.ProtocolError as error:
            self.recorder.violations.append(Violation("protocol violation", detail=f"{self.node.name}: {error}"))
            self._fail(f"protocol violation: {error}")

    def _on_frame(self, fields):
        id, response = fields.frame()
        if id == 0:
            raise ConnectionError(f"closed by the node: {response}")
        if id not in self.requests:
            raise sloop.ProtocolError(f"duplicate or unsolicited response to request {id}")
        sent, deadline_ms, delay_before, future = self.requests.pop(id)
        self._check_deadline(sent, deadline_ms, delay_before)
        future.set_result(response)

    def _check_deadline(self, sent, deadline_ms, delay_before):
        """Checks that a response that arrives now has met its deadline. Time during which the node or this process
        could not run is not held against the node."""
        now = self.recorder.now()
        delay_after = run_queue_delay(self.schedstat)
        overrun = now - sent - deadline_ms / 1000
        if overrun <= 0 or delay_before is None or delay_after is None:
            return
        overrun -= self.node.paused_between(sent, now) + self.recorder.stalled_between(sent, now)
        overrun -= delay_after - delay_before
        text = f"{self.node.name} responded at {now:.3f} s to a request of {sent:.3f} s, deadline {deadline_ms} ms"
        self.recorder.worst_overrun = max(self.recorder.worst_overrun, (overrun, text))
        if overrun > MAX_OVERRUN:
            detail = f"{text}: {overrun:.2f} s late, although it had CPU time"
            self.recorder.violations.append(Violation("missed deadline", detail=detail))

    def _fail(self, reason):
        for *_, future in self.requests.values():
            future.set_exception(NoResponse(reason))
        self.requests.clear()
        self.close()

    def close(self):
        if self.writer is not None:
            self.writer.close()
            self.writer = None

    def send(self, request, deadline_ms):
        """Sends a request with this deadline. The returned future receives the response, however late it is."""
        self.last_id += 1
        future = asyncio.get_running_loop().create_future()
        # Mark an exception as retrieved, because the client may have stopped waiting when the connection breaks.
        future.add_done_callback(lambda done: done.cancelled() or done.exception())
        self.requests[self.last_id] = self.recorder.now(), deadline_ms, run_queue_delay(self.schedstat), future
        self.writer.write(raw.frame(self.last_id, request))
        return future


class Connections:
    """One connection to each node, opened on demand."""

    def __init__(self, recorder):
        self.recorder = recorder
        self.open = {}
        self.opening = collections.defaultdict(asyncio.Lock)

    async def send(self, node, request, deadline_ms):
        """Sends a request; see `Connection.send`."""
        async with self.opening[node]:
            connection = self.open.get(node)
            if connection is None or connection.writer is None:
                connection = Connection(node, self.recorder)
                try:
                    await asyncio.wait_for(connection.open(), 1)
                except (TimeoutError, OSError, asyncio.IncompleteReadError, sloop.ServerError) as error:
                    connection.close()
                    raise NotSent(f"no connection: {error!r}") from error
                self.open[node] = connection
        return connection.send(request, deadline_ms)

    def in_flight(self):
        """Yields (node, send time, deadline) for each request on an open connection that has no response yet."""
        for node, connection in self.open.items():
            for sent, deadline_ms, *_ in connection.requests.values():
                yield node, sent, deadline_ms


class Recorder:
    """Records the history of all clients in one round, and the violations that are found while it runs."""

    def __init__(self, cluster, ring, number):
        self.now = cluster.now
        self.replication_factor = ring.replication_factor
        self.keys = [b"%d:hot:%d" % (number, i) for i in range(HOT_KEYS)]
        self.keys += [b"%d:cold:%d" % (number, i) for i in range(COLD_KEYS)]
        self.histories = {key: KeyHistory(key) for key in self.keys}
        self.replicas = {key: ring.replicas_of(key) for key in self.keys}
        # Half of the keys get no blind writes, so the checker knows exactly which write superseded which. On another
        # quarter, blind writes are sent only to replicas, so the checker knows when each of them finished.
        self.blind_keys = set(self.keys[1::2])
        self.replica_only_keys = set(self.keys[1::4])
        self.writes = []
        self.violations = []
        self.counts = collections.Counter()
        # The response that missed its deadline by the most: (seconds, description).
        self.worst_overrun = 0.0, "every response met its deadline"
        self.stalls = []
        # Keys whose last write was retried. The next client reads and overwrites them.
        self.retried = collections.deque()

    async def detect_stalls(self):
        """Records when this process stalls, so that no node is blamed for the delay."""
        while True:
            before = self.now()
            await asyncio.sleep(0.01)
            if self.now() - before > STALL_THRESHOLD:
                self.stalls.append((before + 0.01, self.now()))

    def stalled_between(self, start, end):
        return sum(max(0.0, min(end, to) - max(start, since)) for since, to in self.stalls[-100:])

    def begin_write(self, key, is_delete, mode, seen, source):
        write = Write(len(self.writes), key, is_delete, mode, seen, source)
        self.writes.append(write)
        self.histories[key].writes.append(write)
        return write

    def begin_attempt(self, write, node):
        attempt = Attempt(node.name, self.now(), is_forwarded=node.name not in self.replicas[write.key])
        write.attempts.append(attempt)
        return attempt

    def end_attempt(self, write, attempt, deadline_ms, done):
        """Records the outcome of an attempt, even if its client has stopped waiting for it."""
        attempt.ended = self.now()
        if done.exception() is not None:
            attempt.description = str(done.exception())
            return
        response = done.result()
        if isinstance(response, sloop.ServerError):
            attempt.description = str(response)
            if response.nothing_written:
                attempt.outcome = REJECTED
            # A node that resumes from a pause rejects the writes whose deadline has passed.
            is_overdue = attempt.ended - attempt.sent >= deadline_ms / 1000 - KERNEL_TICK
            if not (response.code == TOO_LATE and is_overdue):
                self.record_error(write.key, response, (write,))
            return
        attempt.outcome = DONE
        if response.deduplicated:
            attempt.description = "deduplicated"
        else:
            report = response.quorum_report
            attempt.description = f"stored by {report.replicas} replicas and {report.fallbacks} fallbacks"
            attempt.replicas = report.replicas
            attempt.superseded = None if response.incomplete else response.superseded
            self.histories[write.key].by_dot[response.dot] = write
        self.histories[write.key].acknowledge(write, attempt)

    def record_error(self, key, error, writes=()):
        self.counts[f"code {error.code}"] += 1
        if error.code not in EXPECTED_ERRORS:
            self.violations.append(Violation("unexpected error for a valid request", key, writes, str(error)))

    def end_read(self, key, node, sent, entry):
        """Records and checks a read. Returns the writes whose values it observed."""
        history = self.histories[key]
        observed = []
        for sibling in entry.siblings:
            number, _, _ = sibling.value.partition(b":")
            write = self.writes[int(number)] if number.isdigit() and int(number) < len(self.writes) else None
            if write is None or write.key != key or write.value() != sibling.value:
                detail = f"{node.name} returned {sibling.value!r}"
                self.violations.append(Violation("read of a value that was never written", key, detail=detail))
                continue
            history.by_dot[sibling.dot] = write
            observed.append(write)
        read = Read(node.name, sent, entry.quorum_report.replicas, tuple(observed))
        history.reads.append(read)
        self.violations.extend(history.check_read(read, self.replication_factor))
        return read.observed


class Client:
    def __init__(self, number, cluster, recorder, seed):
        self.nodes = cluster.nodes
        self.recorder = recorder
        self.random = random.Random(f"{seed} {recorder.keys[0]} {number}")
        self.connections = Connections(recorder)
        self.late_retries = []

    async def run(self, is_over):
        while not is_over():
            await self._step()
            await asyncio.sleep(self.random.uniform(*THINK_SECONDS))
        await asyncio.gather(*self.late_retries)

    async def _step(self):
        retried = self.recorder.retried
        if retried and self.random.random() < 0.5:
            return await self._overwrite(retried.popleft(), is_delete=self.random.random() < 0.5)
        is_hot = self.random.random() < 0.75
        key = self.random.choice(self.recorder.keys[:HOT_KEYS] if is_hot else self.recorder.keys[HOT_KEYS:])
        is_blind = key in self.recorder.blind_keys
        steps = [
            (25, lambda: self._read(key)),
            (30, lambda: self._overwrite(key, is_delete=False)),
            (12, lambda: self._overwrite(key, is_delete=True)),
            (12, lambda: self._write_twice(key, self.random.choice([CONTEXT, SIBLING] + [BLIND] * is_blind))),
            (8, lambda: self._write(key, SIBLING)),
            (20 * is_blind, lambda: self._write(key, BLIND)),
            (4 * is_blind, lambda: self._write(key, BLIND, is_delete=True)),
        ]
        weights, actions = zip(*steps, strict=True)
        await self.random.choices(actions, weights)[0]()

    async def _read(self, key):
        """Reads a key, with retries. Returns (context, observed writes, description), or None if all attempts fail."""
        for _ in range(MAX_ATTEMPTS):
            node = self.random.choice(self.nodes)
            sent = self.recorder.now()
            deadline_ms = self._draw_deadline()
            try:
                future = await self.connections.send(node, raw.get(key, deadline=deadline_ms / 1000), deadline_ms)
                response = await self._wait(future, deadline_ms)
            except NoResponse, NotSent:
                continue
            self.recorder.counts["reads"] += 1
            if isinstance(response, sloop.ServerError):
                self.recorder.record_error(key, response)
                continue
            observed = self.recorder.end_read(key, node, sent, response)
            return response.context, observed, f"the read of {sent:.3f} s on {node.name} ({format_writes(observed)})"
        return None

    async def _overwrite(self, key, is_delete):
        if (read := await self._read(key)) is not None:
            context, seen, source = read
            await self._write(key, CONTEXT, context, seen, source, is_delete)

    async def _write_twice(self, key, mode):
        """Writes a value, and then overwrites or deletes it with the context from the response."""
        read = await self._read(key) if mode is CONTEXT else (None, (), "")
        if read is None:
            return
        first, response = await self._write(key, mode, *read)
        if response is not None:
            source = f"the response to #{first.number}"
            is_delete = self.random.random() < 0.5
            await self._write(key, CONTEXT, response.context, (first,), source, is_delete)

    async def _write(self, key, mode, context=None, seen=(), source="", is_delete=False):
        """Performs one operation, and retries it while that is safe. Returns (write, its response or None)."""
        write = self.recorder.begin_write(key, is_delete, mode, seen, source)
        context = {BLIND: sloop.WriteMode.BLIND, SIBLING: sloop.WriteMode.SIBLING, CONTEXT: context}[mode]
        operation = os.urandom(8) if self.random.random() < 0.8 else b""
        self.recorder.counts["writes"] += 1
        nodes = self.nodes
        if mode is BLIND and key in self.recorder.replica_only_keys:
            nodes = [node for node in nodes if node.name in self.recorder.replicas[key]]
        node = self.random.choice(nodes)
        for retries in range(MAX_ATTEMPTS):
            response = await self._attempt(write, node, context, operation, retries > 0)
            node = self.random.choice([other for other in nodes if other is not node])
            if isinstance(response, sloop.WriteResult):
                if retries > 0:
                    self.recorder.retried.append(key)
                if operation and self.random.random() < 0.05:
                    self.late_retries.append(asyncio.create_task(self._retry_late(write, node, context, operation)))
                return write, response
            if not operation and write.attempts[-1].outcome is not REJECTED:
                break
        return write, None

    async def _retry_late(self, write, node, context, operation):
        """Retries a write that has already succeeded, like a client that has missed the response."""
        await asyncio.sleep(self.random.uniform(0.1, 3))
        await self._attempt(write, node, context, operation, True)

    async def _attempt(self, write, node, context, operation, is_retry):
        """Sends one attempt of a write. Returns the response, or None if there is none in time."""
        attempt = self.recorder.begin_attempt(write, node)
        deadline_ms = self._draw_deadline()
        age = attempt.sent - write.attempts[0].sent
        options = {"operation": operation, "retry": is_retry, "age": age, "deadline": deadline_ms / 1000}
        if write.is_delete:
            request = raw.delete(write.key, context, **options)
        else:
            request = raw.put(write.key, write.value(), context, **options)
        try:
            future = await self.connections.send(node, request, deadline_ms)
        except NotSent as error:
            attempt.outcome = REJECTED
            attempt.description = str(error)
            return None
        future.add_done_callback(
            lambda done: done.cancelled() or self.recorder.end_attempt(write, attempt, deadline_ms, done)
        )
        try:
            return await self._wait(future, deadline_ms)
        except NoResponse as error:
            attempt.description = str(error)
            return None

    def _draw_deadline(self):
        return self.random.choice([500, 1000, 2000])

    async def _wait(self, future, deadline_ms):
        """Waits for a response. In 30% of the cases, the client times out long before the deadline."""
        timeout = self.random.uniform(0.1, 0.4) if self.random.random() < 0.3 else deadline_ms / 1000 + MAX_OVERRUN
        done, _ = await asyncio.wait([future], timeout=timeout)
        if not done:
            raise NoResponse(f"no response within {timeout:.2f} s")
        return future.result()


def format_writes(writes):
    return " ".join(f"#{write.number}" for write in writes) or "nothing"
