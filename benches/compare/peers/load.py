"""Builds and runs the load generator in load.c."""

import ctypes
import random
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from systems import KEY, OPERATION_ID, Operation, System

import harness


class Keys(ctypes.Structure):
    _fields_ = (("bytes", ctypes.c_char_p), ("count", ctypes.c_long), ("used", ctypes.c_long))


class Job(ctypes.Structure):
    _fields_ = (
        ("protocol", ctypes.c_long),
        ("connections", ctypes.c_long),
        ("sockets", ctypes.POINTER(ctypes.c_int)),
        ("key_lists", ctypes.c_long),
        ("keys", ctypes.POINTER(Keys)),
        ("is_sequential", ctypes.c_long),
        ("request", ctypes.c_char_p),
        ("request_bytes", ctypes.c_long),
        ("replies", ctypes.c_long),
        ("key_at", ctypes.c_long),
        ("value_at", ctypes.c_long),
        ("operation_at", ctypes.c_long),
        ("value_bytes", ctypes.c_long),
        ("pool", ctypes.c_char_p),
        ("pool_bytes", ctypes.c_long),
        ("seconds", ctypes.c_double),
        ("done", ctypes.c_long),
        ("error", ctypes.c_char * 256),
    )


class Generator:
    def __init__(self, directory: Path) -> None:
        source, library = Path(__file__).with_suffix(".c"), directory / "load.so"
        harness.output_of("gcc", "-std=c23", "-O2", "-shared", "-fPIC", "-o", library, source)
        self._library = ctypes.CDLL(library)
        self._pool = random.Random(0).randbytes(harness.MIB // 2).hex().encode()

    def run(
        self,
        system: System,
        streams: Sequence[socket.socket],
        operation: Operation,
        value_bytes: int,
        keys: list[bytes],
        seconds: float,
        is_sequential: bool,
    ) -> dict[str, float]:
        """Keeps one request in flight on each stream, and returns the figures. Exits if a request fails.

        If `is_sequential`, it uses each key at most once. Otherwise it draws them uniformly.
        """
        value = b"V" * value_bytes
        request, replies = system.encode(operation, value)
        key_lists = [Keys(b"".join(it), len(it)) for it in system.route(operation, keys)]
        job = Job(
            protocol=system.protocol,
            connections=len(streams),
            sockets=(ctypes.c_int * len(streams))(*(stream.fileno() for stream in streams)),
            key_lists=len(key_lists),
            keys=(Keys * len(key_lists))(*key_lists),
            is_sequential=is_sequential,
            request=request,
            request_bytes=len(request),
            replies=replies,
            key_at=request.index(KEY),
            value_at=request.find(value),
            operation_at=request.find(OPERATION_ID),
            value_bytes=value_bytes,
            pool=self._pool,
            pool_bytes=len(self._pool),
            seconds=seconds,
        )
        cpu_seconds = system.cluster.cpu_seconds()
        self._library.run(ctypes.byref(job))
        cpu_seconds = system.cluster.cpu_seconds() - cpu_seconds
        if job.error:
            sys.exit(f"{system.name}, {operation}: {job.error.decode()}")
        return {"ops_per_second": job.done / job.seconds, "cpu_us": cpu_seconds * 1e6 / job.done}
