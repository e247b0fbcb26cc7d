"""The lock protocol of docs/internals/locks.md, which `Lock` and `AsyncLock` share with all other clients."""

import contextlib
import math
import os
import socket
import sys
import threading
import time
from collections import deque
from collections.abc import Callable

from . import _commands
from ._arguments import check_callable, to_key, to_seconds
from ._backend import Event
from ._core import Core
from ._protocol import MAX_DEADLINE
from ._types import Data, Duration
from .errors import ArgumentError, ClientClosed, Error, LockError, LockLost, PreconditionFailed

# The shortest lease. A shorter one would not survive an ordinary fsync.
MIN_TTL = 0.1
# A lease is renewed after this fraction of it.
RENEWAL_FRACTION = 0.25
# The holder trusts this fraction of a lease. The rest covers the skew between the nodes' clocks.
TRUSTED_FRACTION = 0.8
# The shortest wait that is worth a place in the node's queue.
MIN_WAIT = 0.2
# Delay before a request is repeated, if it has failed or could not wait at the node.
RETRY_DELAY = 0.05
# How long it may take to leave the queue for a lock, or to delete a lost one.
WITHDRAWAL_TIMEOUT = 1.0
# The shortest timeout of a renewal.
MIN_TIMEOUT = 0.01
# A revision that no key has.
NO_REVISION = 2**64 - 1
# Timers stop during a suspend, so a holder reads the clock at least this often.
MAX_SLEEP = 0.05


def now() -> float:
    """Reads a monotonic clock that keeps running while the machine is suspended, as the nodes' clocks do."""
    if sys.platform == "win32":
        return time.monotonic()
    # On macOS, CLOCK_MONOTONIC includes a suspend, and is not the clock of time.monotonic().
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


class _Claim:
    """The writes of one acquisition. They share a writer, so one with an unknown outcome cannot overtake the next."""

    def __init__(self, core: Core, key: bytes, ttl: float) -> None:
        self.core = core
        self.key = key
        self.ttl = ttl
        self.writer = core.writers.take(key)
        self.value = b""
        # The key's last known revision with our value: 0 if it cannot have the value, NO_REVISION if that is unknown.
        self.revision = 0
        # When the write that started the current lease was sent.
        self.leased_at = -math.inf

    @property
    def held_until(self) -> float:
        return self.leased_at + TRUSTED_FRACTION * self.ttl

    async def put_if_absent(self, wait: float, timeout: float) -> int:
        """Makes one attempt to acquire the lock. Returns the fencing token, or 0 if the attempt has failed."""
        # An attempt that an outage has interrupted may have taken the lock.
        await self._delete_own_value(timeout)
        self.value = f"host={socket.gethostname()} pid={os.getpid()} id={os.urandom(16).hex()}".encode()
        self.revision = NO_REVISION
        self.leased_at = now()
        waits = wait >= MIN_WAIT
        put = _commands.put(
            self.key, self.value, ttl=self.ttl, if_absent=True, wait=waits, timeout=wait if waits else timeout
        )
        try:
            self.revision = (await self.core.execute(put, self.writer)).revision
        except Error as error:
            if not error.nothing_written:
                await self._delete(timeout)
                if not (waits or self.revision):
                    raise
            else:
                self.revision = 0
                if not isinstance(error, PreconditionFailed):
                    raise
        token = self.revision
        # The lease has started at an unknown point of the wait.
        is_fresh = now() - self.leased_at < RENEWAL_FRACTION * self.ttl
        return token if is_fresh or await self.renew(timeout) else 0

    async def renew(self, timeout: float) -> bool:
        """Starts a new lease. Returns False if the key no longer has our value."""
        while self.revision:
            sent_at = now()
            put = _commands.put(self.key, self.value, if_revision=self.revision, ttl=self.ttl, timeout=timeout)
            try:
                self.revision = (await self.core.execute(put, self.writer)).revision
                self.leased_at = sent_at
                return True
            except PreconditionFailed:
                # An earlier renewal with an unknown outcome may have changed the revision.
                await self._read_revision(timeout)
        return False

    async def give_back(self, timeout: float) -> bool:
        """Deletes the key if it has our value, and returns whether it had. This ends the claim."""
        try:
            return await self._delete_own_value(timeout)
        finally:
            self.core.writers.give_back(self.key, self.writer)

    async def _delete_own_value(self, timeout: float) -> bool:
        while self.revision:
            if await self._delete(timeout):
                return True
        return False

    async def _delete(self, timeout: float) -> bool:
        """Deletes our last known revision, or else finds out the current one.

        With NO_REVISION, this withdraws a put that is still under way: the key records the rejection of a retry, and
        then ignores the writer's earlier IDs.
        """
        is_unknown = self.revision == NO_REVISION
        delete = _commands.delete(self.key, if_revision=self.revision, retry=is_unknown, timeout=timeout)
        try:
            await self.core.execute(delete, self.writer)
            return True
        except PreconditionFailed:
            await self._read_revision(timeout)
            return False

    async def _read_revision(self, timeout: float) -> None:
        entry = await self.core.execute(_commands.get(self.key, timeout=timeout))
        self.revision = entry.revision if entry.value == self.value else 0


class _Lease:
    """An acquired lock, which is renewed in the background until it is released or lost."""

    def __init__(self, claim: _Claim, lost: Event, on_lost: Callable[[], object] | None) -> None:
        self._claim = claim
        self.backend = claim.core.backend
        self._lost = lost
        self._ended = self.backend.event()
        self._not_renewing = self.backend.event()
        self._not_renewing.set()
        # The time until which the lease is certain to last. The mutex ensures that nobody sees a lost one come back.
        self._held_until = claim.held_until
        self._mutex = threading.RLock()
        self.backend.spawn(self._keep())
        # A renewal can block for longer than the lease lasts, so its end is watched separately.
        self.backend.spawn(self._watch(on_lost))

    def is_valid(self) -> bool:
        with self._mutex:
            return not self._ended.is_set() and now() < self._held_until

    def end(self) -> None:
        with self._mutex:
            if not self.is_valid():
                self._lost.set()
            self._ended.set()

    async def give_back(self) -> None:
        """Deletes the key after `end`."""
        claim = self._claim
        await self.backend.wait(self._not_renewing, math.inf)
        try:
            timeout = WITHDRAWAL_TIMEOUT if self._lost.is_set() else claim.core.timeout
            if not await claim.give_back(timeout) and now() < self._held_until:
                self._lost.set()
        except Error:
            if not self._lost.is_set():
                raise
        if self._lost.is_set():
            raise LockLost(f"lost the lock {claim.key!r}: it was not renewed in time, or someone has changed the key")

    async def _keep(self) -> None:
        claim = self._claim
        try:
            while True:
                await self._wait_until(claim.leased_at + RENEWAL_FRACTION * claim.ttl)
                with self._mutex:
                    if not self.is_valid():
                        return
                    self._not_renewing.clear()
                left = max(self._held_until - now(), MIN_TIMEOUT)
                try:
                    if not await claim.renew(min(left, claim.core.timeout)):
                        return
                except ClientClosed:
                    return
                except Error:
                    await self.backend.wait(self._ended, RETRY_DELAY)
                    continue
                finally:
                    self._not_renewing.set()
                with self._mutex:
                    if self.is_valid():
                        self._held_until = claim.held_until
        finally:
            self._lose()

    async def _watch(self, on_lost: Callable[[], object] | None) -> None:
        try:
            while self.is_valid():
                await self._wait_until(self._held_until)
        finally:
            self._lose()
            if self._lost.is_set() and on_lost:
                await self.backend.call(on_lost)

    async def _wait_until(self, deadline: float) -> None:
        """Waits until a time on the clock of `now`, or until the lease has ended."""
        while not self._ended.is_set() and (left := deadline - now()) > 0:
            await self.backend.wait(self._ended, min(left, MAX_SLEEP))

    def _lose(self) -> None:
        with self._mutex:
            if not self._ended.is_set():
                self._lost.set()
                self._ended.set()


class BaseLock[E: Event]:
    """What `Lock` and `AsyncLock` have in common. `E` is their kind of event."""

    key: bytes
    ttl: float
    token: int | None
    """The fencing token of the latest acquisition, which is higher than that of every earlier holder."""
    lost: E
    """Set when the lease ends before its release, even if no node is reachable."""

    def __init__(
        self,
        get_core: Callable[[], Core],
        new_event: Callable[[], E],
        key: Data,
        ttl: Duration,
        blocking: bool,
        blocking_timeout: Duration | None,
        on_lost: Callable[[], object] | None,
    ) -> None:
        self.key = to_key(key)
        if not self.key.startswith(b"="):
            raise ArgumentError(f'a lock needs a linearizable key, but {key!r} does not start with "="')
        self.ttl = to_seconds("ttl", ttl)
        if not MIN_TTL <= self.ttl <= _commands.MAX_TTL:
            raise ArgumentError(f"the ttl of a lock must be between {MIN_TTL} s and 100 years, not {ttl}")
        if on_lost is not None:
            check_callable("on_lost", on_lost)
        self.token = None
        self.lost = new_event()
        self._get_core = get_core
        self._new_event = new_event
        self._blocking = blocking
        self._blocking_timeout = _to_wait(blocking_timeout, math.inf)
        self._on_lost = on_lost
        self._reset()

    def owned(self) -> bool:
        """Returns whether the lease is certain to be valid, without asking a node.

        It counts as lost 80% of `ttl` after the last successful renewal was sent, or when a renewal finds that someone
        else has changed the key.
        """
        lease = self._lease
        return lease is not None and self._pid == os.getpid() and lease.is_valid()

    def _reset(self) -> None:
        self._mutex = threading.Lock()
        # The threads or tasks that want this object, in order. The first one has it until its release.
        self._turns: deque[Event] = deque()
        self._lease: _Lease | None = None
        self._pid = os.getpid()

    async def _acquire(self, blocking: bool | None, blocking_timeout: Duration | None) -> bool:
        wait = _to_wait(blocking_timeout, self._blocking_timeout)
        if not (self._blocking if blocking is None else blocking):
            wait = 0
        give_up_at = now() + wait
        core = self._get_core()
        if self._pid != os.getpid():
            self._reset()
        turn = self._new_event()
        claim = None
        lease = None
        try:
            with self._mutex:
                self._turns.append(turn)
                self._turns[0].set()
            if not await core.backend.wait(turn, wait):
                return False
            claim = _Claim(core, self.key, self.ttl)
            while True:
                left = give_up_at - now()
                timeout = min(core.timeout, max(left, WITHDRAWAL_TIMEOUT)) if wait else core.timeout
                try:
                    token = await claim.put_if_absent(min(left, MAX_DEADLINE), timeout)
                except Error as error:
                    if not error.retryable or now() >= give_up_at:
                        raise
                    await core.backend.sleep(RETRY_DELAY)
                    continue
                if token:
                    if now() >= claim.held_until:
                        raise LockLost(f"lost the lock {self.key!r} while acquiring it: use a ttl above {self.ttl:g} s")
                    if self.lost.is_set():
                        self.lost = self._new_event()
                    self.token = token
                    self._lease = lease = _Lease(claim, self.lost, self._on_lost)
                    return True
                if now() >= give_up_at:
                    return False
                if left < MIN_WAIT:
                    await core.backend.sleep(RETRY_DELAY)
        finally:
            if claim is None:
                self._pass_turn(turn)
            elif lease is None:
                await core.backend.shield(self._withdraw(claim, turn))

    async def _withdraw(self, claim: _Claim, turn: Event) -> None:
        try:
            with contextlib.suppress(Error):
                await claim.give_back(WITHDRAWAL_TIMEOUT)
        finally:
            self._pass_turn(turn)

    async def _release(self) -> None:
        if self._pid != os.getpid():
            self._reset()
        with self._mutex:
            lease, self._lease = self._lease, None
        if lease is None:
            raise LockError(f"cannot release the lock {self.key!r}, because this process has not acquired it")
        if lease.backend.has_stopped:
            self._pass_turn(self._turns[0])
            raise LockLost(f"lost the lock {self.key!r}: the event loop that acquired it has been closed")
        lease.end()
        await lease.backend.shield(self._give_back(lease))

    async def _give_back(self, lease: _Lease) -> None:
        try:
            await lease.give_back()
        finally:
            self._pass_turn(self._turns[0])

    async def _enter(self) -> None:
        if not await self._acquire(None, None):
            raise LockError(f"the lock {self.key!r} is taken")

    async def _exit(self, error: BaseException | None) -> None:
        try:
            await self._release()
        except Error:
            # The exception that ended the block matters more.
            if error is None:
                raise

    async def _locked(self) -> bool:
        return bool(await self._get_core().execute(_commands.get(self.key)))

    def _pass_turn(self, turn: Event) -> None:
        with self._mutex:
            self._turns.remove(turn)
            if self._turns:
                self._turns[0].set()


def _to_wait(blocking_timeout: Duration | None, default: float) -> float:
    return default if blocking_timeout is None else to_seconds("blocking_timeout", blocking_timeout, allow_zero=True)
