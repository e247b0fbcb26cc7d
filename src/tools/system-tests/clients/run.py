"""Tests the TypeScript and Go clients: the scenarios, the examples of their pages, and their own tests.

    SLOOP=target/debug/sloop python3 src/tools/system-tests/clients/run.py [typescript] [go]

It needs the tools of `.ci/run setup`.
"""

import contextlib
import os
import random
import re
import sys
import tempfile
import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import applications
import launcher
import scenarios
from applications import HERE, ROOT, run

SLOOP = os.path.abspath(os.environ.get("SLOOP", ROOT / "target/debug/sloop"))
# The load of one language's tests could make the other lose a lock.
CLUSTER_IN_USE = threading.Lock()


@dataclass
class Nodes:
    """A cluster of three, and a node that requires TLS and a token. `directory` has the CA and the token."""

    directory: Path
    addresses: list[str]
    secure: str

    def environment(self) -> dict[str, str]:
        settings = {"NODES": ",".join(self.addresses), "SECURE_NODE": self.secure, "SECRETS": str(self.directory)}
        return os.environ | {f"SLOOP_TEST_{name}": value for name, value in settings.items()}

    def examples(self, page: str, language: str) -> list[str]:
        """Returns the code blocks of a page, with the addresses of these nodes and with keys of their own."""
        text = (ROOT / "docs/clients" / page).read_text().replace("sloop.internal:7601", self.secure)
        for port, address in zip([7601, 7611, 7621], self.addresses, strict=True):
            text = text.replace(f"localhost:{port}", address)
        text = re.sub(r"\b(greet|cart:|item:|order:|visits|report|leader)(?=\w*['\"]|[\d{])", rf"\1{language}", text)
        text = text.replace("prints greeting", f"prints greet{language}ing")
        return re.findall(rf"^```{language}\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)


def start_nodes(stack: contextlib.ExitStack, directory: Path) -> Nodes:
    subnet = f"127.{random.randrange(1, 255)}.{random.randrange(255)}"
    addresses = [(f"{subnet}.{number}", 17600) for number in range(1, 5)]
    options = ["--cores", "1", "--memory", "256MiB", "--partitions", "32", "--change-retention", "1h"]
    cluster = stack.enter_context(launcher.cluster(SLOOP, directory, addresses[:3], *options))

    secrets = directory / "secure"
    secrets.mkdir()
    run(SLOOP, "tls", "init", "tls", f"n1,{addresses[3][0]}", cwd=secrets, env=launcher.ENV)
    rights = ["--rights", "read,write,metrics", "--prefix", "cart:", "--file", "acl"]
    (secrets / "shop.token").write_text(run(SLOOP, "token", "add", "shop", *rights, cwd=secrets, env=launcher.ENV))
    options += ["--acl-file", "acl", "--cluster-secret", os.urandom(16).hex(), "--tls-required"]
    options += ["--tls-cert", "tls/n1.pem", "--tls-key", "tls/n1-key.pem", "--tls-ca", "tls/ca.pem"]
    [secure] = stack.enter_context(launcher.cluster(SLOOP, secrets, addresses[3:], *options))

    for node in cluster:
        node.wait_until_ready()
    secure_address = f"{secure.ip}:{secure.port + 1}"
    credentials = launcher.ENV | {"SLOOP_TLS_CA": "tls/ca.pem", "SLOOP_TOKEN_FILE": "shop.token"}
    run(SLOOP, "wait", "--for", "ready", "--http", secure_address, cwd=secrets, env=credentials)
    return Nodes(secrets, [f"{node.ip}:{node.port + 1}" for node in cluster], secure_address)


def check_programs(commands: dict[str, list[str]], page: str, nodes: Nodes) -> None:
    scenarios.check(commands["replay"])
    printed = run(*commands["page"], cwd=nodes.directory).splitlines()
    expected = re.findall(r"// prints (.*)", page)
    assert expected and printed == expected, f"the examples print {printed}, not {expected}"


def test_typescript(directory: Path, nodes: Nodes) -> None:
    page = "\n".join(nodes.examples("typescript.md", "ts"))
    sources = {"page": page, "replay": (HERE / "replay.ts").read_text(), "shop": (HERE / "shop.ts").read_text()}
    check_programs(applications.typescript(directory, sources), page, nodes)
    with CLUSTER_IN_USE:
        run("node", "--test", "tests/client.test.ts", cwd=ROOT / "src/typescript", env=nodes.environment())


def test_go(directory: Path, nodes: Nodes) -> None:
    program, *continuations = nodes.examples("go.md", "go")
    start, end = program.replace("import (", 'import (\n"errors"\n"os"').rsplit("return nil", 1)
    page = "".join([start, *continuations, "return nil", end])
    sources = {"page": page, "replay": (HERE / "replay/main.go").read_text()}
    check_programs(applications.go(directory, sources), page, nodes)
    with CLUSTER_IN_USE:
        run("go", "test", "-count=1", "-vet=off", "-parallel=2", cwd=ROOT / "src/go", env=nodes.environment())


def main() -> None:
    tests = {"typescript": test_typescript, "go": test_go}
    languages = sys.argv[1:] or list(tests)
    if not set(languages) <= set(tests):
        sys.exit(__doc__)
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="sloop-clients-")))
        nodes = start_nodes(stack, directory)
        with ThreadPoolExecutor() as pool:
            results = {name: pool.submit(tests[name], directory / name, nodes) for name in languages}
    for name, result in results.items():
        print(f"{name}: {result.exception() or 'passed'}")
    sys.exit(any(result.exception() for result in results.values()))


if __name__ == "__main__":
    main()
