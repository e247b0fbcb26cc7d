"""Ordinary mistakes raise an error of this package that says what is wrong."""

import math
import os
import socket
import ssl
import subprocess
import sys
import time
from datetime import datetime, timedelta
from pathlib import Path

import pytest

import sloop
from harness import wait_until
from launcher import HTTP_PORT, REDIS_PORT
from sloop import ArgumentError, ArgumentTypeError, WriteMode


@pytest.mark.parametrize(
    ("nodes", "parsed"),
    [
        ("localhost", "localhost:7600"),
        ("a:1, b ,a:1", "a:1,b:7600"),
        (["::1", "[::1]:9", "[fe80::1%eth0]"], "[::1]:7600,[::1]:9,[fe80::1%eth0]:7600"),
    ],
)
def test_addresses_have_a_default_port(nodes, parsed):
    assert repr(sloop.Client(nodes, token="secret")) == f"Client({parsed!r})"


@pytest.mark.parametrize(
    ("token", "problem"),
    [
        ("hunter\nsecond", "a line break at position 7"),
        ("hunter\r\nsecond\r\n", "a line break at position 7"),
        ("Bearer hunter", "a space at position 7"),
        ("hunter\0", "a control character"),
        ("hunter\ufeff", "not ASCII at position 7"),
        ("\u201chunter\u201d", "not ASCII at position 1"),
        ("hunter".encode("utf-16"), "not ASCII at position 1"),
        ("hunter".encode("utf-8-sig").decode("cp1252"), "not ASCII at position 1"),
    ],
)
def test_malformed_token_is_explained(connect, token, problem):
    with pytest.raises(ArgumentError, match=problem) as raised:
        connect("localhost", token=token)
    assert "hunter" not in str(raised.value)


def test_invalid_settings(connect):
    for nodes in ["", "a,", "a:", ":7600", "7600", "a:b", "a:0", "a:65536", "a b", "[::1"]:
        with pytest.raises(ArgumentError, match="is not the address of a node"):
            connect(nodes)
    for arguments, error, message in [
        ({"nodes": "redis://localhost:7602"}, ArgumentError, "not a URL"),
        ({"nodes": "a..b"}, ArgumentError, "not a valid host name"),
        ({"nodes": "a:1:2"}, ArgumentError, "not a valid host name or IP address"),
        ({"nodes": []}, ArgumentError, "at least one address"),
        ({"nodes": None}, ArgumentTypeError, "nodes must be a str or a list of str, not None"),
        ({"nodes": ("localhost", 7600)}, ArgumentTypeError, 'such as "localhost:7600", not int'),
        ({"token": 5}, ArgumentTypeError, "token must be str or bytes"),
        ({"token": "x" * 257}, ArgumentError, "token has 257 bytes"),
        ({"timeout": None}, ArgumentTypeError, "timeout must be a number of seconds"),
        ({"timeout": math.inf}, ArgumentError, "timeout must be finite"),
        ({"tls_ca": "missing.pem"}, ArgumentError, "cannot load .*missing.pem.*No such file"),
        ({"tls_ca": __file__}, ArgumentError, "cannot load a CA certificate"),
        ({"tls_ca": True}, ArgumentTypeError, "the path of a PEM file"),
        ({"ssl_context": True}, ArgumentTypeError, "ssl.SSLContext"),
        ({"ssl_context": ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), "tls_ca": "ca.pem"}, ArgumentError, "only one of"),
    ]:
        with pytest.raises(error, match=message):
            connect(**{"nodes": "localhost"} | arguments)


def test_invalid_arguments_of_put(client, key):
    for arguments, error, message in [
        ({"key": ""}, ArgumentError, "key must not be empty"),
        ({"key": "k" * 70_000}, ArgumentError, "key has 70,000 bytes, but the limit is 1,040"),
        ({"key": 17}, ArgumentTypeError, "key must be str or bytes, not int"),
        ({"key": "\ud800"}, ArgumentError, "cannot be encoded as UTF-8"),
        ({"value": None}, ArgumentTypeError, "value must be str or bytes, not None"),
        ({"value": {}}, ArgumentTypeError, "not dict"),
        ({"value": bytes(10 * 1024 * 1024 + 1)}, ArgumentError, "the limit is 10,485,760"),
        ({"ttl": -1}, ArgumentError, "ttl must be more than 0 seconds, not -1"),
        ({"ttl": timedelta()}, ArgumentError, "ttl must be more than 0 seconds"),
        ({"ttl": math.nan}, ArgumentError, "not nan"),
        ({"ttl": 1e30}, ArgumentError, "at most 100 years"),
        ({"ttl": 10**5000}, ArgumentError, "out of range"),
        ({"ttl": "60"}, ArgumentTypeError, "ttl must be a number of seconds or a timedelta, not str"),
        ({"ttl": 1, "expires_at": 1}, ArgumentError, "only one of ttl and expires_at"),
        ({"expires_at": -1}, ArgumentError, "expires_at must be within"),
        ({"expires_at": 1000 * time.time()}, ArgumentError, "in seconds since 1970"),
        ({"expires_at": datetime.max}, ArgumentError, "expires_at must be within"),
        ({"expires_at": timedelta(1)}, ArgumentTypeError, "must be a datetime"),
        ({"expires_at": 60}, sloop.ServerError, "code 6"),
        ({"context": None}, ArgumentTypeError, "context must not be None"),
        ({"context": "text"}, ArgumentTypeError, "context must be an Entry"),
        ({"context": b"forged"}, sloop.ServerError, "context"),
        ({"if_unchanged": True}, ArgumentTypeError, "if_unchanged must be an Entry"),
        ({"if_absent": True, "if_revision": 0}, ArgumentError, "only one of"),
        ({"if_revision": -1}, ArgumentError, "if_revision must be between 0 and"),
        ({"if_revision": 0}, sloop.ServerError, "code 34"),
        ({"wait": True}, ArgumentError, "needs if_absent"),
        ({"quorum": "all"}, ArgumentError, 'a number of replicas or "local"'),
        ({"quorum": 300}, ArgumentError, "quorum must be between"),
        ({"quorum": True}, ArgumentTypeError, "quorum must be an int"),
        ({"operation": bytes(65)}, ArgumentError, "operation has 65 bytes"),
        ({"timeout": 0}, ArgumentError, "timeout must be more than 0"),
    ]:
        with pytest.raises(error, match=message) as raised:
            client.put(**{"key": key, "value": "v"} | arguments)
        assert raised.value.nothing_written
    assert not client.get(key)


def test_invalid_arguments_of_other_methods(client, key):
    for call, error, message in [
        (lambda: client.get(key, staleness=-1), ValueError, "staleness must be at least 0"),
        (lambda: client.delete(key, context=WriteMode.SIBLING), ValueError, "would delete nothing"),
        (lambda: client.touch(key, None), TypeError, "ttl must be a number"),
        (lambda: client.add(key, 1.5), TypeError, "delta must be an int, not float"),
        (lambda: client.add(key, 2**63), ValueError, "delta must be between"),
        (lambda: list(client.list(None)), TypeError, "prefix must be str or bytes"),
        (lambda: list(client.list(page_size=0)), ValueError, "page_size must be between 1 and 1000"),
        (lambda: client.changes(None), TypeError, "prefix must be str or bytes"),
        (lambda: client.changes(cursor=b"now"), TypeError, 'cursor must be the cursor of a page, "now" or None'),
        (lambda: client.changes(cursor="x" * 70_000), ValueError, "cursor has 70,000 bytes"),
        (lambda: client.update(key, "value"), TypeError, "change must be a function"),
        (lambda: client.update(key, lambda entry: None), TypeError, "the result of change must be"),
        (lambda: client.modify(key, dict, print), TypeError, "from_bytes, to_bytes and merge"),
        (lambda: client.pipeline().put(key, 5), TypeError, "value must be"),
        (lambda: client.lock("report"), ValueError, 'does not start with "="'),
        (lambda: client.lock("=report", math.inf), ValueError, "the ttl of a lock"),
        (lambda: client.lock("=report", blocking_timeout=-1), ValueError, "blocking_timeout must be at least 0"),
        (lambda: client.lock("=report").release(), sloop.LockError, "has not acquired it"),
    ]:
        with pytest.raises(error, match=message) as raised:
            call()
        assert isinstance(raised.value, sloop.Error)


def test_use_after_close(client):
    pipeline, lock = client.pipeline().get("key"), client.lock("=key")
    client.ping()
    client.close()
    client.close()
    assert client.is_closed
    for call in [client.ping, pipeline.execute, lock.acquire, lambda: list(client.list())]:
        with pytest.raises(sloop.ClientClosed, match="the client is closed"):
            call()


@pytest.mark.parametrize(("port", "protocol"), [(HTTP_PORT, "HTTP"), (REDIS_PORT, "the Redis protocol")])
def test_wrong_port(connect, node, port, protocol):
    with pytest.raises(sloop.ProtocolError, match=f"{node.ip}:{port}: this port speaks {protocol}.*7600 by default"):
        connect(f"{node.ip}:{port}").ping()


def test_unreachable_nodes_are_named(connect, node, hosts):
    hosts["missing"] = []
    client = connect([f"{node.ip}:1", "missing"], timeout=0.05)

    def names_both_reasons():
        with pytest.raises(sloop.Unavailable, match=f"cannot connect to .*{node.ip}:1") as raised:
            client.put("key", "value")
        assert raised.value.nothing_written and raised.value.retryable
        return ":1: Connection refused" in str(raised.value) and "missing:7600: cannot resolve" in str(raised.value)

    wait_until(names_both_reasons)


SILENT_NAME_SERVER = """
import asyncio, socket, threading, sloop

socket.getaddrinfo = lambda *arguments, **options: threading.Event().wait()

async def get(timeout):
    async with sloop.AsyncClient("n1.test", timeout=timeout) as client:
        await client.get("k")

"""


@pytest.mark.parametrize("timeout", [0.3, 2.3])
@pytest.mark.parametrize("call", ['sloop.Client("n1.test", timeout={}).get("k")', "asyncio.run(get({}))"])
def test_name_server_that_never_responds(call, timeout):
    command = [sys.executable, "-c", SILENT_NAME_SERVER + call.format(timeout)]
    source = {"PYTHONPATH": str(Path(sloop.__file__).parent.parent)}
    errors = subprocess.run(command, env=os.environ | source, capture_output=True, text=True, timeout=60).stderr
    assert "n1.test:7600: cannot resolve the host name: no response from the name server" in errors.splitlines()[-1]


def test_port_that_never_responds(connect):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        client = connect(f"127.0.0.1:{listener.getsockname()[1]}", timeout=0.05)
        with pytest.raises(sloop.Unavailable, match=r"no response to the handshake.*7600 by default"):
            client.ping()


def test_all_errors_share_one_base_class():
    for name in sloop.errors.__all__:
        assert issubclass(getattr(sloop, name), sloop.Error) and name in sloop.__all__
