"""Plays the nodes of scenarios.toml for a client's `replay` program, and checks its attempts and results."""

import contextlib
import json
import socket
import subprocess
import threading
import time
import tomllib
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, urlsplit

TABLE = tomllib.loads(Path(__file__).with_name("scenarios.toml").read_text())
NODES = "abc"
# The default timeout of a call in milliseconds, which only matters if a scenario fails.
TIMEOUT = 60_000


class Script:
    """The state of one scenario, which its nodes share."""

    def __init__(self, scenario: dict[str, Any]) -> None:
        self.scenario = scenario
        self.answers = [attempt.split(" -> ")[1] for attempt in scenario["attempts"]]
        self.attempts: list[str] = []
        self.problems: list[str] = []
        self.silent: set[str] = set()
        self.ended = threading.Event()
        self._due_at: dict[str, float] = {}
        # When the first attempt with each operation ID has arrived, and the last of all.
        self._first_seen_at: dict[str, float] = {}
        self._last_seen_at = 0.0

    def on_attempt(self, node: str, query: dict[str, str], operation: str | None) -> dict[str, Any]:
        """Records an attempt, and returns the answer to it."""
        name = self.answers.pop(0) if self.answers else "forbidden"
        flags = ["strict"] * (query.get("consistency") == "strict") + ["retry"] * (query.get("retry") == "true")
        self.attempts.append(" ".join([node, *flags, "->", name]))
        if time.monotonic() < self._due_at.get(node, 0):
            self.problems.append(f"{node} was asked again too early")
        if not 0 < int(query["deadline_ms"]) <= self.scenario.get("timeout", TIMEOUT):
            self.problems.append(f"the deadline is {query['deadline_ms']} ms")
        if operation is not None:
            age = int(query.get("age_ms", 0))
            # The first attempt was sent before it arrived, and this one after the previous one had arrived.
            first_seen_at = self._first_seen_at.setdefault(operation, time.monotonic())
            if age < (self._last_seen_at - first_seen_at) * 1000 - 1:
                self.problems.append(f"the age is {age} ms")
            self._last_seen_at = time.monotonic()

        answer: dict[str, Any] = TABLE["answers"][name]
        self._due_at[node] = time.monotonic() + int(answer.get("headers", {}).get("Retry-After", 0))
        self.silent.update({"node": node, "all": NODES}.get(answer.get("silences", ""), ""))
        return answer

    def check(self, results: list[str]) -> list[str]:
        """Returns what the client has done wrong."""
        writes = sum(call.split()[0] in ("put", "count", "add") for call in self.scenario["calls"])
        if self.attempts and len(self._first_seen_at) != writes:
            self.problems.append(f"{writes} writes have the operation IDs {list(self._first_seen_at)}")
        for what, actual in [("attempts", self.attempts), ("results", results)]:
            if actual != self.scenario[what]:
                self.problems.append(f"the {what} are {actual}, not {self.scenario[what]}")
        return self.problems


@contextlib.contextmanager
def scripted_node(script: Script, node: str) -> Iterator[str]:
    """Serves as one node, and yields its address."""

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"
        disable_nagle_algorithm = True

        def respond(self) -> None:
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            url = urlsplit(self.path)
            if url.path == "/health/fast":
                answer = TABLE["answers"]["dropped" if node in script.silent else "ok"]
            else:
                answer = script.on_attempt(node, dict(parse_qsl(url.query)), self.headers["X-Sloop-Op-Id"])
            script.ended.wait(min(answer.get("delay", 0), TIMEOUT / 1000))
            headers = answer.get("headers", {})
            self.close_connection = "status" not in answer or "Content-Length" in headers
            if "status" in answer:
                body = answer["body"] if isinstance(answer["body"], str) else json.dumps(answer["body"])
                self.send_response_only(answer["status"])
                for name, value in ({"Content-Length": str(len(body))} | headers).items():
                    self.send_header(name, value)
                self.end_headers()
                self.wfile.write(body.encode())

        do_GET = do_PUT = do_PATCH = do_POST = respond

        def handle(self) -> None:
            with contextlib.suppress(ConnectionError):
                super().handle()

    if node in script.scenario.get("down", []):
        # A port that is bound without listening refuses connections, and nobody else can take it.
        with socket.socket() as reserved:
            reserved.bind(("127.0.0.1", 0))
            yield f"127.0.0.1:{reserved.getsockname()[1]}"
        return
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=[0.02], daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            script.ended.set()
            server.shutdown()


def check(replay: list[str]) -> None:
    """Runs all scenarios. The program gets one per line, as `NODES;TIMEOUT;CALL;..`, and prints `RESULT;..`."""
    problems = []
    with subprocess.Popen(replay, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as program:
        assert program.stdin and program.stdout
        for name, scenario in TABLE["scenarios"].items():
            script = Script(scenario)
            with contextlib.ExitStack() as stack:
                addresses = ",".join(stack.enter_context(scripted_node(script, node)) for node in NODES)
                print(addresses, scenario.get("timeout", TIMEOUT), *scenario["calls"], sep=";", file=program.stdin)
                results = program.stdout.readline().strip().split(";")
            problems += [f"{name}: {problem}" for problem in script.check(results)]
    assert not problems, "\n".join([" ".join(replay), *problems])
