"""The Redis protocol, for benchmarks that must not spend their time in a client library."""

import socket
from collections.abc import Sequence
from contextlib import ExitStack

Word = bytes | str | int
Command = Sequence[Word]
Reply = bytes | int | list["Reply"] | None


def bulk(data: bytes) -> bytes:
    return b"$%d\r\n%s\r\n" % (len(data), data)


def command(*words: Word) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(bulk(it if isinstance(it, bytes) else str(it).encode()) for it in words)


def connect(stack: ExitStack, port: int) -> socket.socket:
    stream = stack.enter_context(socket.create_connection(("127.0.0.1", port)))
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return stream


class ErrorReply(Exception):
    """The server has replied with an error, or has closed the connection."""


class Client:
    """A blocking RESP2 connection, which is closed with `stack`."""

    def __init__(self, stack: ExitStack, port: int) -> None:
        self._stream = connect(stack, port)
        self._reader = stack.enter_context(self._stream.makefile("rb"))

    def call(self, *words: Word) -> Reply:
        return self.pipeline([words])[0]

    def pipeline(self, commands: Sequence[Command]) -> list[Reply]:
        self._stream.sendall(b"".join(command(*words) for words in commands))
        return [self._read() for _ in commands]

    def _read(self) -> Reply:
        line = self._reader.readline().rstrip()
        match line[:1], line[1:]:
            case b"+", status:
                return status
            case b":", number:
                return int(number)
            case b"$" | b"*", b"-1":
                return None
            case b"$", length:
                return self._reader.read(int(length) + 2)[:-2]
            case b"*", length:
                return [self._read() for _ in range(int(length))]
        raise ErrorReply(line.decode(errors="replace") or "the server has closed the connection")
