"""Runs unmodified session and cache libraries against three nodes behind HAProxy, and kills each node in turn.

    .ci/run setup
    NODE_PATH=/var/tmp/sloop-node-libraries/node_modules /var/tmp/sloop-pip-tools/bin/python \\
        src/tools/system-tests/libraries/sessions.py --sloop target/release/sloop django connect-redis

The test fails if a session is lost, or is still there after its logout. Each library runs in two processes, like two
application servers, one of them with TLS. A driver gets the URL as its argument, and answers each line of its input:

    login USER    the ID of a new session
    read ID       the session's user, or an empty line if there is no such session
    touch ID      an empty line, after extending the expiry (or reading the session, if the library cannot extend it)
    logout ID     an empty line

If the library reports a failure, the answer is "error" and the message.
"""

import argparse
import contextlib
import itertools
import os
import random
import select
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
import launcher

DRIVERS = {
    "django": [sys.executable, "-B", "django_driver.py"],
    "flask-caching": [sys.executable, "-B", "flask_driver.py"],
    "connect-redis": ["node", "connect_redis.cjs"],
    "keyv": ["node", "keyv.cjs"],
    "php": ["php", "sessions.php"],
    "rails": ["ruby", "rails.rb"],
}
# Minimum number of logouts per library before the first kill, while each node is down, and after each restart.
LOGOUTS_PER_PHASE = 10
TIMEOUT_SECONDS = 60
# A loopback address of this process, so that no other program takes the ports of a node while it is down.
HOST = f"127.{128 + (os.getpid() >> 16)}.{os.getpid() >> 8 & 255}.{os.getpid() & 255}"
BALANCER_PORT = 6379
# The configuration in docs/redis.md, without its servers.
HAPROXY = f"""
global
    maxconn 256
listen sloop
    mode tcp
    bind {HOST}:{BALANCER_PORT}
    option httpchk GET /health/ready
    option redispatch 1
    timeout connect 1s
    timeout client 24d
    timeout server 24d
    default-server check inter 1s on-marked-down shutdown-sessions
"""


class LibraryError(Exception):
    """A failure that a library reported to the application."""


def wait_until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        time.sleep(0.02)


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((HOST, port)) == 0


class Cluster:
    """Three nodes with a token and certificates, and their load balancer."""

    PORTS = 7600, 7610, 7620

    def __init__(self, binary, directory, cleanup):
        self.binary = binary
        self.directory = directory
        self.cleanup = cleanup
        self.token = os.urandom(16).hex()
        self.ca = str(directory / "tls/ca.pem")
        self.has_killed = False

    def spawn(self, command, **options):
        """Starts a process that is killed at the end of the test."""
        process = self.cleanup.enter_context(subprocess.Popen(command, **options))
        self.cleanup.callback(process.kill)
        return process

    def start(self):
        names = [f"n{number},{HOST}" for number in [1, 2, 3]]
        subprocess.check_output([self.binary, "tls", "init", self.directory / "tls", *names])
        options = ["--token", self.token, "--cores", "1", "--memory", "128MiB", "--partitions", "64"]
        options += ["--tls-cert", "tls/{name}.pem", "--tls-key", "tls/{name}-key.pem", "--tls-ca", self.ca]
        addresses = [(HOST, port) for port in self.PORTS]
        self.nodes = self.cleanup.enter_context(launcher.cluster(self.binary, self.directory, addresses, *options))
        self.wait_until_ready()
        servers = [f"    server n{port} {HOST}:{port + 2} port {port + 1}\n" for port in self.PORTS]
        (self.directory / "haproxy.cfg").write_text(HAPROXY + "".join(servers))
        with open(self.directory / "haproxy.log", "wb") as log:
            self.spawn(["/usr/sbin/haproxy", "-db", "-f", self.directory / "haproxy.cfg"], stderr=log)
        wait_until("HAProxy accepts connections", lambda: is_listening(BALANCER_PORT))

    def kill_node(self, node):
        assert node.process.poll() is None, f"{node.name} has exited on its own"
        self.has_killed = True
        node.kill()

    def wait_until_ready(self):
        for node in self.nodes:
            node.wait_until_ready("--token", self.token)


class Driver:
    """A process that uses one library."""

    def __init__(self, cluster, library, scheme):
        self.name = f"{library} with {scheme}://"
        url = f"{scheme}://:{cluster.token}@{HOST}:{BALANCER_PORT}/{list(DRIVERS).index(library)}"
        self.process = cluster.spawn(
            [*DRIVERS[library], url],
            cwd=Path(__file__).parent / "drivers",
            env={**os.environ, "SSL_CERT_FILE": cluster.ca, "NODE_EXTRA_CA_CERTS": cluster.ca},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def send(self, command, argument):
        print(command, argument, file=self.process.stdin, flush=True)

    def receive(self):
        assert select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0], f"{self.name} does not answer"
        line = self.process.stdout.readline()
        assert line, f"{self.name} has exited"
        return line.strip()

    def check(self, answer):
        if answer.startswith("error"):
            raise LibraryError(f"{self.name}: {answer}")
        return answer

    def call(self, command, argument):
        self.send(command, argument)
        return self.check(self.receive())


class Application:
    """Logs users in and out through one library, and remembers what each session must contain."""

    def __init__(self, cluster, library):
        self.cluster = cluster
        self.library = library
        self.drivers = [Driver(cluster, library, scheme) for scheme in ["redis", "rediss"]]
        self.users = (f"user{number}" for number in itertools.count())
        # The ID and the user of each session. After a logout, the user is empty.
        self.sessions = []
        self.logouts = 0
        self.failures = 0

    def run(self, is_over):
        while not is_over.is_set():
            self.drivers.reverse()
            self.sessions.append(self.complete(self.login))
            session, _ = self.complete(self.login)
            self.complete(self.logout_during_touch, session)
            self.sessions.append((session, ""))
            self.logouts += 1
            for expected in [self.sessions[-1], random.choice(self.sessions)]:
                self.complete(self.verify, *expected)
        for expected in self.sessions:
            self.complete(self.verify, *expected)

    def complete(self, step, *arguments):
        """Repeats a step that a kill has interrupted, as a user would reload the page. No step may fail before that."""
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            try:
                return step(*arguments)
            except LibraryError:
                if not self.cluster.has_killed or time.monotonic() > deadline:
                    raise
                self.failures += 1

    def login(self):
        user = next(self.users)
        session = self.drivers[0].call("login", user)
        self.drivers[0].call("touch", session)
        self.verify(session, user)
        return session, user

    def logout_during_touch(self, session):
        """Races a logout against another request of the same user, which extends the session."""
        for driver, command in zip(self.drivers, ["logout", "touch"]):
            driver.send(command, session)
        logout, touch = [driver.receive() for driver in self.drivers]
        self.drivers[0].check(logout)
        # Repeating the logout because of a failed touch would hide a session that the touch has revived.
        if not self.cluster.has_killed:
            self.drivers[1].check(touch)

    def verify(self, session, user):
        found = self.drivers[1].call("read", session)
        problem = "is lost" if user else "has survived its logout"
        assert found == user, f"{self.library}: session {session} {problem}: expected {user!r}, found {found!r}"


def kill_each_node(cluster, applications, runs):
    def wait_for_logouts():
        goals = [application.logouts + LOGOUTS_PER_PHASE for application in applications]
        for application, run, goal in zip(applications, runs, goals):
            wait_until(f"{application.library} has {goal} logouts", lambda: run.done() or application.logouts >= goal)
            if run.done():
                raise run.exception()

    wait_for_logouts()
    for node in cluster.nodes:
        cluster.kill_node(node)
        wait_for_logouts()
        node.start()
        cluster.wait_until_ready()
        wait_for_logouts()


def test(cluster, libraries):
    cluster.start()
    applications = [Application(cluster, library) for library in libraries]
    is_over = threading.Event()
    with ThreadPoolExecutor(len(applications)) as threads:
        runs = [threads.submit(application.run, is_over) for application in applications]
        try:
            kill_each_node(cluster, applications, runs)
        finally:
            is_over.set()
    for application, run in zip(applications, runs):
        run.result()
        counts = f"{len(application.sessions)} sessions, {application.logouts} logouts"
        print(f"{application.library}: {counts}, {application.failures} steps repeated after a kill")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", required=True, type=os.path.abspath, help="path of the binary")
    parser.add_argument("libraries", nargs="+", choices=DRIVERS)
    options = parser.parse_args()
    directory = Path(tempfile.mkdtemp(prefix="sloop-libraries-"))
    try:
        with contextlib.ExitStack() as cleanup:
            test(Cluster(options.sloop, directory, cleanup), options.libraries)
    except Exception:
        print(f"the logs of the nodes are in {directory}", file=sys.stderr)
        raise
    shutil.rmtree(directory)


if __name__ == "__main__":
    main()
