"""The fixtures of the client's tests. They start the binary that $SLOOP names, or else target/debug/sloop."""

import asyncio
import contextlib
import os
import socket
import ssl
import threading

import pytest

import sloop
from harness import LIMIT, SLOOP, Blocking, Proxy, local_cluster, run_sloop, sees, wait_until
from sloop._hedger import Hedger
from sloop._session import Session


@pytest.fixture(scope="session")
def new_directory(tmp_path_factory):
    assert os.access(SLOOP, os.X_OK), f"{SLOOP} is not executable: run `cargo build`, or set SLOOP to another binary"
    return lambda: tmp_path_factory.mktemp("cluster")


@pytest.fixture(scope="session")
def node(new_directory):
    """A single node with two cores."""
    with local_cluster(new_directory(), 1, "--cores", "2", "--change-retention", "1h") as [node]:
        wait_until(lambda: sees(node, 1))
        yield node


@pytest.fixture(scope="session")
def secure_nodes(new_directory):
    """Two nodes that require TLS and a token. Their certificates cover sloop.internal, but not their addresses."""
    directory = new_directory()
    run_sloop("tls", "init", "tls", "n1,sloop.internal", "n2,sloop.internal", cwd=directory)
    token = run_sloop(
        "token", "add", "shop", "--rights", "read,write", "--prefix", "cart:", "--file", "acl", cwd=directory
    )
    (directory / "shop.token").write_text(token)
    options = ["--cores", "1", "--replicas", "1", "--acl-file", "acl", "--cluster-secret", os.urandom(16).hex()]
    options += ["--tls-cert", "tls/{name}.pem", "--tls-key", "tls/{name}-key.pem", "--tls-ca", "tls/ca.pem"]
    with local_cluster(directory, 2, *options, "--tls-required") as nodes:
        context = ssl.create_default_context(cafile=directory / "tls/ca.pem")
        context.check_hostname = False
        wait_until(lambda: all(sees(node, 2, token=token, ssl_context=context) for node in nodes))
        yield nodes


@pytest.fixture(autouse=True)
def long_timeouts(request, monkeypatch):
    """Keeps a busy machine from looking like a failure, which would cause retries that a test does not expect."""
    monkeypatch.setattr("sloop._lock.WITHDRAWAL_TIMEOUT", LIMIT)
    if not request.node.get_closest_marker("detects_failures"):
        for name in ["_driver.PING", "_driver.LINEARIZABLE_PING", "_driver.FEED_PING", "_pool.PING"]:
            monkeypatch.setattr(f"sloop.{name}_TIMEOUT", LIMIT)
        monkeypatch.setattr("sloop._driver.Hedger", lambda _: Hedger(0))


@pytest.fixture(params=["blocking", "asyncio"])
def connect(request):
    """Runs a test with each of the clients. It creates clients, which wait for as long as necessary by default."""
    with contextlib.ExitStack() as stack:
        loop = stack.enter_context(event_loop_thread()) if request.param == "asyncio" else None

        def connect(nodes, timeout=LIMIT, **options):
            if loop is None:
                return stack.enter_context(sloop.Client(nodes, timeout=timeout, **options))
            return stack.enter_context(Blocking(sloop.AsyncClient(nodes, timeout=timeout, **options), loop))

        yield connect


@contextlib.contextmanager
def event_loop_thread():
    """Runs an event loop, and asserts that no callback has failed and no task is left."""
    loop = asyncio.new_event_loop()
    errors = []
    loop.set_exception_handler(lambda _, context: errors.append(context))
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    try:
        yield loop
        wait_until(lambda: not asyncio.all_tasks(loop))
    finally:
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()
    assert not errors


@pytest.fixture
def client(connect, node):
    return connect(node.ip)


@pytest.fixture
def other(node):
    """A second client, which callbacks can use even while they block the event loop."""
    with sloop.Client(node.ip, timeout=LIMIT) as client:
        yield client


@pytest.fixture
def proxy(node):
    with contextlib.closing(Proxy(node)) as proxy:
        yield proxy


@pytest.fixture
def proxied(proxy, connect):
    """A client that reaches the node only through the proxy."""
    return connect(proxy.address, routing=False)


@pytest.fixture
def key():
    return f"key:{os.urandom(8).hex()}"


@pytest.fixture
def hosts(monkeypatch):
    """Maps host names to lists of IP addresses, in place of DNS."""
    hosts = {}
    resolve = socket.getaddrinfo

    def getaddrinfo(host, *arguments, **options):
        if not (ips := hosts.get(host, [host])):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [info for ip in ips for info in resolve(ip, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    return hosts


@pytest.fixture
def in_order(monkeypatch):
    """Makes clients try their seed nodes in the order given, and the addresses of a host in ascending order."""
    monkeypatch.setattr("sloop._routing.random.sample", lambda items, count: list(items))
    monkeypatch.setattr("sloop._pool.random.shuffle", list.sort)


@pytest.fixture
def destinations(monkeypatch):
    """Records the node and core to which each key was last sent."""
    destinations = {}
    submit = Session.submit

    def record(session, exchange):
        for request in exchange.requests:
            destinations[request.key.decode()] = session.welcome.node, session.welcome.core
        submit(session, exchange)

    monkeypatch.setattr(Session, "submit", record)
    return destinations
