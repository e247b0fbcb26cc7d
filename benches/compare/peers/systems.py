"""The systems under comparison. Each has three nodes, and acknowledges a write once two of them have fsynced it."""

import argparse
import os
import pwd
import signal
import socket
import struct
import subprocess
import sys
from abc import ABC, abstractmethod
from contextlib import ExitStack
from enum import IntEnum
from typing import Literal, override

import harness
import resp
import sloop

# A create is a put that fails if its key exists.
type Operation = Literal["put", "get", "create"]

NODES = 3
# The placeholders in a request that the generator replaces.
KEY, OPERATION_ID = b"K" * 12, b"O" * 16


class Protocol(IntEnum):
    BINARY = 0
    RESP = 1
    HTTP = 2
    POSTGRES = 3


class System(ABC):
    """A cluster, and one of its protocols."""

    protocol: Protocol

    def __init__(self, name: str, cluster: harness.Cluster, port_offset: int = 0) -> None:
        self.name, self.cluster = name, cluster
        self._ports = [port + port_offset for port in cluster.ports]

    def connect(self, stack: ExitStack, index: int) -> socket.socket:
        """Opens connection number `index`. The connections take turns on the nodes that accept writes."""
        return resp.connect(stack, self._ports[index % len(self._ports)])

    def route(self, operation: Operation, keys: list[bytes]) -> list[list[bytes]]:
        """Returns the keys for each node, or a single list if any connection may use any key."""
        return [keys]

    @abstractmethod
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        """Returns a request for `KEY`, and the number of its replies."""


def receive(stream: socket.socket, count: int) -> bytes:
    data = stream.recv(count, socket.MSG_WAITALL)
    if len(data) < count:
        sys.exit("a server has closed its connection")
    return data


class Binary(System):
    """sloop's binary protocol. Like the Rust client, it sends operation IDs, and routes to the first replica."""

    protocol = Protocol.BINARY
    GET, PUT = 1, 2
    IF_ABSENT = 4

    def __init__(self, name: str, cluster: harness.Cluster) -> None:
        super().__init__(name, cluster)
        with sloop.Client(f"127.0.0.1:{cluster.ports[0]}") as client:
            self._ring = client.ring()

    @staticmethod
    def _prefix(operation: Operation) -> bytes:
        return b"=b:" if operation == "create" else b"b:"

    @override
    def connect(self, stack: ExitStack, index: int) -> socket.socket:
        stream = super().connect(stack, index)
        # Protocol version 1 without features or a token, for any core.
        stream.sendall(b"SLOP" + struct.pack("<HHHQBHH", 17, 1, 1, 0, 0, 0xFFFF, 0))
        (length,) = struct.unpack("<4xH", receive(stream, 6))
        if (reply := receive(stream, length))[0] != 0:
            sys.exit(f"sloop has rejected a connection: {reply!r}")
        return stream

    @override
    def route(self, operation: Operation, keys: list[bytes]) -> list[list[bytes]]:
        by_node: dict[str, list[bytes]] = {directory.name: [] for directory in self.cluster.directories}
        for key in keys:
            by_node[self._ring.replicas_of(self._prefix(operation) + key)[0]].append(key)
        return list(by_node.values())

    @override
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        key, default_options = self._prefix(operation) + KEY, bytes(6)
        body = struct.pack("<H", len(key)) + key + default_options
        if operation != "get":
            mode = self.IF_ABSENT if operation == "create" else 0
            body += struct.pack("<BH", mode, len(OPERATION_ID)) + OPERATION_ID + struct.pack("<I", len(value)) + value
        return struct.pack("<IQB", 9 + len(body), 1, self.GET if operation == "get" else self.PUT) + body, 1


class Http(System):
    protocol = Protocol.HTTP

    @override
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        if operation == "get":
            return b"GET /kv/h:%s HTTP/1.1\r\nHost: localhost\r\nAccept: application/octet-stream\r\n\r\n" % KEY, 1
        prefix, precondition = (b"=h:", b"If-None-Match: *\r\n") if operation == "create" else (b"h:", b"")
        head = b"PUT /kv/%s HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/octet-stream\r\n" % (prefix + KEY)
        return head + precondition + b"Content-Length: %d\r\n\r\n" % len(value) + value, 1


class Resp(System):
    protocol = Protocol.RESP

    @override
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        if operation == "get":
            return resp.command("GET", KEY), 1
        return resp.command("SET", KEY, value, *(["NX"] if operation == "create" else [])), 1


class Valkey(Resp):
    @override
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        request, replies = super().encode(operation, value)
        if operation == "get":
            return request, replies
        # A replica answers the first request for its offset before its fsync. Without another, which the WAIT causes,
        # a lone write would wait for the replicas' report of every second.
        return request + resp.command("WAIT", 1, 0) + resp.command("WAITAOF", 1, 1, 0), replies + 2


def postgres_message(kind: bytes, body: bytes = b"") -> bytes:
    return kind + struct.pack(">I", 4 + len(body)) + body


def postgres_exchange(stream: socket.socket, request: bytes) -> None:
    """Sends a request, and reads until PostgreSQL is ready for the next."""
    stream.sendall(request)
    while True:
        kind, length = struct.unpack(">cI", receive(stream, 5))
        body = receive(stream, length - 4) if length > 4 else b""
        if kind == b"E":
            sys.exit(f"PostgreSQL has rejected a request: {body!r}")
        if kind == b"Z":
            return


POSTGRES_LOGIN = postgres_message(b"", struct.pack(">HH", 3, 0) + b"user\0bench\0database\0postgres\0\0")
POSTGRES_TABLE = b"""CREATE TABLE kv (k text PRIMARY KEY, v bytea) WITH (fillfactor = 80);
    ALTER TABLE kv ALTER v SET STORAGE PLAIN"""
POSTGRES_STATEMENTS = {
    "put": "INSERT INTO kv VALUES ($1, $2) ON CONFLICT (k) DO UPDATE SET v = excluded.v",
    "get": "SELECT v FROM kv WHERE k = $1",
    "create": "INSERT INTO kv VALUES ($1, $2)",
}


class Postgres(System):
    """Prepared statements with binary parameters, each in its own transaction."""

    protocol = Protocol.POSTGRES

    @override
    def connect(self, stack: ExitStack, index: int) -> socket.socket:
        stream = super().connect(stack, index)
        postgres_exchange(stream, POSTGRES_LOGIN)
        parses = [postgres_message(b"P", f"{name}\0{sql}\0\0\0".encode()) for name, sql in POSTGRES_STATEMENTS.items()]
        postgres_exchange(stream, b"".join(parses) + postgres_message(b"S"))
        return stream

    @override
    def encode(self, operation: Operation, value: bytes) -> tuple[bytes, int]:
        parameters = [KEY] if operation == "get" else [KEY, value]
        all_binary = struct.pack(">HH", 1, 1)
        bind = f"\0{operation}\0".encode() + all_binary + struct.pack(">H", len(parameters))
        bind += b"".join(struct.pack(">I", len(it)) + it for it in parameters) + all_binary
        return postgres_message(b"B", bind) + postgres_message(b"E", bytes(5)) + postgres_message(b"S"), 1


def stop_postgres(process: harness.Process) -> None:
    """Requests an immediate shutdown. Unlike SIGKILL, it waits for the backends and releases the shared memory."""
    process.child.send_signal(signal.SIGQUIT)
    process.child.wait()


def start_postgres(workspace: harness.Workspace, port: int) -> harness.Cluster:
    """Starts a primary with two standbys on the next ports, and creates the table."""
    as_user: list[str] = []
    # PostgreSQL does not run as root. Changing the user resets the parent death signal.
    if os.geteuid() == 0:
        user = pwd.getpwnam("nobody")
        os.chown(workspace.path, user.pw_uid, user.pw_gid)
        as_user = ["setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}", "--clear-groups", "--pdeathsig=KILL"]
        if subprocess.run([*as_user, "test", "-w", workspace.path], check=False).returncode != 0:
            sys.exit(f"PostgreSQL runs as nobody, who cannot access {workspace.path}: pass another directory as --dir")
    primary, *standbys = directories = [workspace.path / str(node) for node in range(NODES)]
    harness.output_of(*as_user, "initdb", "--no-sync", "--no-locale", "--username=bench", "--auth=trust", primary)
    for standby in standbys:
        harness.output_of("cp", "--archive", primary, standby)
        (standby / "standby.signal").touch()
    pids = []
    for node, directory in enumerate(directories):
        settings = {
            "listen_addresses": "127.0.0.1",
            "port": port + node,
            "unix_socket_directories": "",
            "max_connections": 600,
            "shared_buffers": "256MB",
            "dynamic_shared_memory_type": "mmap",
            "fsync": "on",
            "synchronous_commit": "on",
            "synchronous_standby_names": "ANY 1 (s1, s2)",
            "primary_conninfo": f"host=127.0.0.1 port={port} user=bench application_name=s{node}",
        }
        command = [*as_user, "postgres", "-D", directory, *(f"--{name}={value}" for name, value in settings.items())]
        process = workspace.spawn(f"postgres-{node}", command, {"LC_ALL": "C"})
        workspace.callback(stop_postgres, process)
        process.wait_for("started streaming WAL" if node else "ready to accept connections")
        pids.append(process.pid)
    with ExitStack() as stack:
        stream = resp.connect(stack, port)
        postgres_exchange(stream, POSTGRES_LOGIN)
        postgres_exchange(stream, postgres_message(b"Q", POSTGRES_TABLE + b"\0"))
    return harness.Cluster("PostgreSQL", pids, [port], directories)


def start(workspace: harness.Workspace, options: argparse.Namespace) -> list[System]:
    """Starts all clusters, which run until `workspace` is closed."""
    # Not a subdirectory of the workspace, which no other user can enter.
    postgres = start_postgres(workspace.enter_context(harness.Workspace(options.dir)), options.port + 35)
    valkey = harness.start_redis(workspace, options.port + 30, "valkey-server", "--auto-aof-rewrite-percentage", 0)
    nodes = harness.start_sloop(workspace, options, NODES)
    return [
        Binary("sloop, binary", nodes),
        Resp("sloop, Redis", nodes, port_offset=2),
        Http("sloop, HTTP", nodes, port_offset=1),
        Valkey(valkey.name, valkey),
        Postgres(postgres.name, postgres),
    ]
