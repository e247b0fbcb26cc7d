"""Generates clients with openapi-generator, and runs them and the manual's retry loop against a cluster.

    SLOOP=target/debug/sloop PYTHONPATH=src/tools/system-tests python3 src/tools/system-tests/codegen/run.py [TEST...]

It needs Java 25, Maven 3.10, Go 1.27, Node.js 26, and the Node.js packages of `.ci/run setup`.
"""

import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
import threading
import unittest
import uuid
from collections.abc import Callable, Iterator
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import quote

import launcher

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[3]
GENERATOR = "org.openapitools:openapi-generator-cli:7.27.0"
NODE_MODULES = Path("/var/tmp/sloop-browser-tools/node_modules")
HOST = "127.0.121.1"
# The manual uses the HTTP ports of `sloop dev`. A proxy stands in for the first node.
PROXY_PORT, NODE_PORTS = 7601, [7630, 7610, 7620]
TOKEN = secrets.token_hex(16)
HEADERS = {"Authorization": f"Bearer {TOKEN}"}

scratch = tempfile.TemporaryDirectory(prefix="sloop-codegen-")
WORK = Path(scratch.name)


def run(directory: Path, *command: str | Path) -> str:
    env = os.environ | {"SLOOP_TOKEN": TOKEN}
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=600)
    assert done.returncode == 0, f"{command[0]} failed:\n{done.stdout}{done.stderr}"
    return done.stdout


def setUpModule() -> None:
    unittest.addModuleCleanup(scratch.cleanup)
    run(WORK, "mvn", "--batch-mode", "--quiet", "dependency:copy", f"-Dartifact={GENERATOR}", "-DoutputDirectory=.")


def generate(directory: Path, *options: str) -> None:
    [jar] = WORK.glob("*.jar")
    run(WORK, "java", "-jar", jar, "generate", "-i", ROOT / "src/control/http/openapi.json", "-o", directory, *options)


def build_typescript(directory: Path, sources: dict[str, str]) -> None:
    generate(directory / "sloop", "-g", "typescript-fetch")
    for name, text in sources.items():
        (directory / name).write_text(text)
    tools = NODE_MODULES / ".bin"
    run(directory, tools / "eslint", "--config", ROOT / ".ci/eslint.config.mjs", "--max-warnings", "0", *sources)
    options = ["--strict", "--skipLibCheck", "--target", "es2025", "--module", "nodenext", "--types", "node"]
    run(directory, tools / "tsc", *options, "--typeRoots", NODE_MODULES / "@types", *sources)


@contextlib.contextmanager
def cluster() -> Iterator[list[launcher.Node]]:
    options = ["--cores", "1", "--memory", "256MiB", "--change-retention", "1h", "--token", TOKEN]
    addresses = [(HOST, port) for port in NODE_PORTS]
    with (
        tempfile.TemporaryDirectory(dir=WORK) as directory,
        launcher.cluster(os.environ["SLOOP"], directory, addresses, *options) as nodes,
    ):
        for node in nodes:
            node.wait_until_ready("--token", TOKEN, "--timeout", "2m")
        yield nodes


def request(port: int, method: str, key: str) -> Any:
    with contextlib.closing(HTTPConnection(HOST, port + 1, timeout=60)) as connection:
        connection.request(method, f"/kv/{quote(key)}", headers=HEADERS)
        return json.load(connection.getresponse())


class Clients(unittest.TestCase):
    def use(self, directory: Path, *command: str) -> None:
        prefix = "a b+c/ü?%&#="
        with cluster():
            run(directory, *command, f"http://{HOST}:{NODE_PORTS[0] + 1}", prefix)
            self.assertEqual(request(NODE_PORTS[1], "GET", prefix + "cart")["counters"], {"n": 1 << 40})

    def test_go(self) -> None:
        directory = WORK / "go"
        generate(directory, "-g", "go")
        (directory / "main").mkdir()
        shutil.copy(HERE / "main.go", directory / "main")
        self.assertEqual(run(directory, "gofmt", "-d", "main"), "")
        run(directory, "go", "vet", "./main")
        run(directory, "go", "build", "-o", "program", "./main")
        self.use(directory, "./program")

    def test_typescript(self) -> None:
        directory = WORK / "typescript"
        build_typescript(directory, {"main.ts": (HERE / "main.ts").read_text()})
        self.use(directory, "node", "main.js")

    def test_java_with_okhttp(self) -> None:
        self.check_java("okhttp-gson")

    def test_java_with_its_own_http_client(self) -> None:
        self.check_java("native")

    def check_java(self, library: str) -> None:
        directory = WORK / library
        generate(directory, "-g", "java", "--library", library)
        run(directory, "mvn", "--batch-mode", "--quiet", "compile", "dependency:copy-dependencies")
        path = "target/classes:target/dependency/*:."
        sources = [HERE / "Main.java", HERE / library / "Connection.java"]
        run(directory, "javac", "--release", "25", "-Xlint", "-Werror", "-cp", path, "-d", ".", *sources)
        self.use(directory, "java", "-cp", path, "Main")


@contextlib.contextmanager
def lost_response(after_applying: Callable[[], object] = lambda: None) -> Iterator[list[int]]:
    """Forwards requests to the first node, and closes the connection instead of responding. Yields the statuses."""
    statuses: list[int] = []

    class Proxy(BaseHTTPRequestHandler):
        def forward(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            with contextlib.closing(HTTPConnection(HOST, NODE_PORTS[0] + 1, timeout=60)) as connection:
                connection.request(self.command, self.path, body, dict(self.headers))
                statuses.append(connection.getresponse().status)
            after_applying()

        do_PUT = do_PATCH = do_POST = forward

    with HTTPServer((HOST, PROXY_PORT), Proxy) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield statuses
        finally:
            server.shutdown()


class RetryLoop(unittest.TestCase):
    directory = WORK / "retry"

    @classmethod
    def setUpClass(cls) -> None:
        example = (ROOT / "docs/clients/http.md").read_text().split("```ts\n")[1].split("```")[0]
        sources = {"retry.ts": example.replace("127.0.0.1", HOST), "write.ts": (HERE / "write.ts").read_text()}
        build_typescript(cls.directory, sources)

    def setUp(self) -> None:
        self.nodes = self.enterContext(cluster())

    def write(self, *arguments: str) -> None:
        run(self.directory, "node", "write.js", *arguments)

    def assert_one_visit(self) -> None:
        self.assertEqual(request(NODE_PORTS[2], "GET", "=visits")["valueBase64"], "MQ==")

    def test_adds_count_once_if_the_response_is_lost(self) -> None:
        with lost_response() as statuses:
            self.write("visit")
            self.write("patch", "cart")
        self.assertEqual(statuses, [200, 200])
        self.assert_one_visit()
        self.assertEqual(request(NODE_PORTS[2], "GET", "cart")["counters"], {"n": 1})

    def test_retry_does_not_undo_a_logout(self) -> None:
        keys = ["session", "=session"]
        with lost_response(lambda: [request(NODE_PORTS[2], "DELETE", key) for key in keys]) as statuses:
            for key in keys:
                self.write("put", key)
                self.assertIs(request(NODE_PORTS[2], "GET", key)["found"], False)
        self.assertEqual(statuses, [200, 200])

    def test_late_attempt_on_a_frozen_node_does_not_count(self) -> None:
        with lost_response() as statuses:
            self.nodes[0].process.send_signal(signal.SIGSTOP)
            self.write("visit")
            self.assert_one_visit()
            self.nodes[0].process.send_signal(signal.SIGCONT)
        self.assertEqual(len(statuses), 1)
        self.assert_one_visit()

    def test_another_process_can_repeat_a_write(self) -> None:
        operation = str(uuid.uuid7())
        self.write("again", operation)
        self.write("again", operation)
        self.assert_one_visit()

    def test_dead_node_is_skipped(self) -> None:
        self.nodes[0].kill()
        self.write("visit")
        self.assert_one_visit()

    def test_rejection_is_not_retried(self) -> None:
        with lost_response() as statuses, self.assertRaisesRegex(AssertionError, "status: 400"):
            self.write("put", "k" * 2000)
        self.assertEqual(statuses, [400])


if __name__ == "__main__":
    unittest.main()
