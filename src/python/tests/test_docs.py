"""Runs the examples in the documentation."""

import json
import os
import subprocess
import time
from pathlib import Path

import pytest

import sloop
from harness import LIMIT, SLOOP, examples, local_cluster, run_examples, sees, wait_until
from launcher import ENV, HTTP_PORT, Node

CHANGES = "docs/concepts/changes.md"


def run_shell(script: str, node: Node, directory: Path) -> str:
    """Runs commands whose `sloop` talks to this node, and returns their output."""
    environment = ENV | {
        "PATH": f"{Path(SLOOP).absolute().parent}{os.pathsep}{ENV['PATH']}",
        "SLOOP_ADDR": f"{node.ip}:{node.port}",
        "SLOOP_HTTP_ADDR": f"{node.ip}:{HTTP_PORT}",
    }
    command = ["bash", "-e", "-o", "pipefail", "-c", script]
    return subprocess.check_output(command, cwd=directory, env=environment, text=True, timeout=LIMIT)


@pytest.mark.parametrize("page", ["docs/clients/python.md", "src/python/README.md"])
def test_examples_run(page, node, secure_nodes, hosts, monkeypatch):
    hosts.update({"localhost": [node.ip], "sloop.internal": [secure_nodes[0].ip]})
    monkeypatch.chdir(secure_nodes[0].directory)
    run_examples(page)["client"].close()


@pytest.fixture
def cache(node, hosts):
    """The cache in the manual, once it follows the feed."""
    hosts["localhost"] = [node.ip]
    scope = run_examples(CHANGES)
    with scope["client"]:
        wait_until(lambda: scope["prices"].slots is not None)
        yield scope["prices"]


def test_cache_is_invalidated(cache, other, key, monkeypatch):
    assert cache.get(key) is None
    with monkeypatch.context() as patch:
        patch.setattr(cache.client, "get", None)
        assert cache.get(key) is None
    other.put(f"price:{key}", "1")
    wait_until(lambda: cache.get(key) == b"1")
    other.delete(f"price:{key}")
    wait_until(lambda: cache.get(key) is None)


def test_cache_drops_a_fill_that_an_invalidation_overtakes(cache, other, key, monkeypatch):
    def overtaken_get(name):
        entry = other.get(name)
        other.put(name, "new")
        wait_until(lambda: name not in cache.slots)
        return entry

    with monkeypatch.context() as patch:
        patch.setattr(cache.client, "get", overtaken_get)
        assert cache.get(key) is None
    assert cache.get(key) == b"new"


def test_cache_does_not_wait_for_the_report_of_an_expiry(cache, other, key):
    other.put(f"price:{key}", "1", expires_at=time.time() + 1)
    wait_until(lambda: cache.get(key) == b"1" or not other.get(f"price:{key}"))
    wait_until(lambda: cache.get(key) is None)


def test_cache_drops_a_value_that_expires_before_the_rest_of_its_key(cache, other, key):
    other.put(f"price:{key}:sibling", "regular")
    other.put(f"price:{key}:sibling", "sale", ttl=1, context=sloop.WriteMode.SIBLING)
    other.put(f"price:{key}:field", "sale", ttl=1)
    other.patch(f"price:{key}:field", set={"currency": "EUR"})
    wait_until(lambda: (cache.get(f"{key}:sibling"), cache.get(f"{key}:field")) == (b"regular", None))


def test_cache_starts_over_after_an_error(cache, other, key, monkeypatch):
    def expire(_):
        raise sloop.CursorExpired(51, 0, 0, "injected")

    assert cache.get(key) is None
    with monkeypatch.context() as patch:
        patch.setattr(sloop.Changes, "__next__", expire)
        wait_until(lambda: cache.slots is None)
        assert cache.get(key) is None
        other.put(f"price:{key}", "1")
        assert cache.get(key) == b"1"
        other.put(f"price:{key}", "2")
    wait_until(lambda: cache.slots is not None)
    assert cache.get(key) == b"2"


def test_imported_sort_key_gives_the_newest_ten(node: Node, tmp_path: Path) -> None:
    [script] = [block for block in examples("docs/moving-in.md", "sh") if "./orders" in block]
    dates = [f"2031-01-{day:02}" for day in range(12, 0, -1)]
    orders = [{"customer": customer, "date": date} for customer in ("ann", "anna") for date in dates]
    (tmp_path / "orders.jsonl").write_text("\n".join(map(json.dumps, orders)))
    script = script.replace("./orders", "orders.jsonl").replace("localhost", node.ip)
    page = json.loads(run_shell(script, node, tmp_path).splitlines()[-1])
    assert [entry["fields"] for entry in page["keys"]] == orders[:10]


def test_migration_copies_keys_and_then_changes(new_directory, tmp_path):
    with (
        local_cluster(new_directory(), 1, "--cores", "1", "--change-retention", "1h") as [old_node],
        local_cluster(new_directory(), 1, "--cores", "1") as [new_node],
        sloop.Client(old_node.ip, timeout=LIMIT) as old,
        sloop.Client(new_node.ip, timeout=LIMIT) as new,
    ):
        wait_until(lambda: sees(old_node, 1) and sees(new_node, 1))
        [command] = examples(CHANGES, "sh")

        def migrate():
            run_shell(command.replace("other:", f"{new_node.ip}:"), old_node, tmp_path)
            entries = {key: new.get(key) for key in new.list()}
            return {key: entry.value or entry.counters for key, entry in entries.items()}

        old.pipeline().put("same", "1").put("deleted", "1").add("=sum").patch("cart", add={"n": 1}).execute()
        assert migrate() == {b"same": b"1", b"deleted": b"1", b"=sum": b"1", b"cart": {b"n": 1}}

        old.pipeline().put("added", "2").delete("deleted").add("=sum").patch("cart", add={"n": 1}).execute()
        # A run that ignored the cursor would overwrite this.
        new.put("same", "kept")
        assert migrate() == {b"same": b"kept", b"added": b"2", b"=sum": b"2", b"cart": {b"n": 2}}
