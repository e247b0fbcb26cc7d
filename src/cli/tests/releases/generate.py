#!/usr/bin/env python3
"""Records the data that a release writes, which `it/cluster/releases.rs` reads with every later build.

Run this once for each release, and add the new directory's checksum to that test. It needs a C compiler and GNU tar.

    src/cli/tests/releases/generate.py target/release/sloop src/cli/tests/releases/VERSION

cluster.tar.gz  the data directories of three nodes that were killed with SIGKILL; n2 has missed most writes
backup.gz       an incremental backup of that cluster, which continues backup-2.gz and the full backup-1.gz
expected.json   what the clients wrote, and the contexts, revisions and cursor that they received
commit          the commit of the binary, which `.ci/run upgrade` builds
"""

import argparse
import contextlib
import json
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

TESTS = Path(__file__).resolve().parents[1]
sys.path.insert(0, str(TESTS.parents[1] / "tools/system-tests"))
import launcher  # noqa: E402

# The nodes' clocks are set back to 2020, because a backup cannot be restored on a machine whose clock is behind it.
START_SECONDS = 1_577_836_800
EXPIRES_AT_MILLIS = 4_102_444_800_000  # 2100
LARGE_REPEAT = 4_000
# More than the 1,024 entries that a sorted set could have before cluster version 6.
LARGE_SET_MEMBERS = 2_000
OPTIONS = ["--cores", "1", "--memory", "96MiB", "--partitions", "16", "--cluster-secret", "open-sesame-for-all-nodes"]
OPTIONS += ["--change-retention", "1h"]


class Node(launcher.Node):
    def redis(self, command):
        words = [f"${len(word)}\r\n{word}\r\n" for word in command.split()]
        with socket.create_connection((self.ip, self.port + 2), timeout=60) as connection:
            connection.sendall(f"*{len(words)}\r\n{''.join(words)}".encode())
            return connection.makefile().readline().strip()

    def run(self, *arguments):
        addresses = {"SLOOP_ADDR": f"{self.ip}:{self.port}", "SLOOP_HTTP_ADDR": f"{self.ip}:{self.port + 1}"}
        subprocess.run([self.binary, *arguments], env=launcher.ENV | addresses, check=True)

    def flush(self):
        self.request("GET", "/admin/anti-entropy/merkle-snapshot")

    def read_files(self, pattern):
        return b"".join(path.read_bytes() for path in (self.directory / self.name).glob(pattern) if path.is_file())


class Writer:
    """Writes through the first node, and records what a reader must find. Counters are added to through all nodes."""

    def __init__(self, nodes):
        self.node = nodes[0]
        self.nodes = nodes
        self.keys = {}
        self.redis = {}
        self.written = set()

    def write(self, method, path, expected, body=None, headers=None):
        key = path.partition("?")[0]
        response = json.loads(self.node.request(method, f"/kv/{path}", body, headers))
        if key.startswith("=") and expected["values"]:
            expected["revision"] = response["revision"]
        self.keys[key] = expected
        self.written.add(key)

    def put(self, key, value, headers=None, **expected):
        self.write("PUT", key, {"values": [value], **expected}, value * expected.get("repeat", 1), headers)

    def delete(self, key):
        self.write("DELETE", key, {"values": []})

    def patch_everywhere(self, key: str, patch: dict[str, object], ttl: str | None = None) -> None:
        """Sends a patch through each node. All of them have stored it before the next is sent."""
        headers = {"X-Sloop-Ttl": ttl} if ttl else {}
        for node in self.nodes:
            node.request("PATCH", f"/kv/{key}?w={len(self.nodes)}", json.dumps(patch), headers)
        self.written.add(key)

    def expect_count(self, key: str, count: int, **expected: object) -> str:
        """Records that the counter `n` is all that the key has, and returns the context of a read."""
        read = json.loads(self.node.request("GET", f"/kv/{key}"))
        assert read["counters"] == {"n": count}, read
        self.keys[key] = {"values": [str(count)], "fields": {}, "counters": {"n": count}, **expected}
        if expires_at := read.get("fieldsExpireAtMillis"):
            self.keys[key]["fieldsExpireAtMillis"] = expires_at
        return read["context"]

    def write_counters(self, stage: str, previous: str | None) -> None:
        """Writes counters that have a sum for each node, and floors from a delete, a remove and an expiry."""
        adders = len(self.nodes)
        key = f"{stage}/billed"
        self.patch_everywhere(key, {"add": {"n": 100}})
        billed = self.expect_count(key, 100 * adders)
        self.patch_everywhere(key, {"add": {"n": 10}})
        self.node.request("DELETE", f"/kv/{key}?w={adders}", headers={"X-Sloop-Context": billed})
        unbilled = self.expect_count(key, 10 * adders)
        self.patch_everywhere(key, {"add": {"n": 1}})
        self.expect_count(key, 11 * adders, bill={"context": unbilled, "count": 10 * adders})

        key = f"{stage}/expired"
        self.patch_everywhere(key, {"add": {"n": 100}}, ttl="1s")
        time.sleep(1.1)
        self.patch_everywhere(key, {"add": {"n": -1}}, ttl="30000d")
        self.expect_count(key, -adders)

        key = f"{stage}/removed-later"
        self.patch_everywhere(key, {"add": {"n": 100, "removed": 5}})
        counters = {"n": 100 * adders, "removed": 5 * adders}
        self.keys[key] = {"values": sorted(map(str, counters.values())), "fields": {}, "counters": counters}
        if previous:
            key = f"{previous}/removed-later"
            self.patch_everywhere(key, {"remove": ["n", "removed"]})
            self.patch_everywhere(key, {"add": {"n": 3}})
            self.expect_count(key, 3 * adders, removedCounter="removed")

    def write_stage(self, stage, previous=None):
        """Writes every kind of key under the prefix `stage`, and changes some keys of the previous stage."""
        for kind in ["", "="]:
            prefix = kind + stage
            for name in ["plain", "deleted", "deleted-later", "replaced-later"]:
                self.put(f"{prefix}/{name}", f"value of {prefix}/{name}")
            self.delete(f"{prefix}/deleted")
            self.put(f"{prefix}/empty", "")
            self.put(f"{prefix}/large", f"large {prefix} value,", repeat=LARGE_REPEAT)
            expiry = {"X-Sloop-Expires-At": EXPIRES_AT_MILLIS}
            self.put(f"{prefix}/expiring", "until 2100", expiry, expiresAtMillis=EXPIRES_AT_MILLIS)
            if previous:
                self.delete(f"{kind}{previous}/deleted-later")
                self.put(f"{kind}{previous}/replaced-later", f"replaced in stage {stage}")

        key = f"{stage}/siblings"
        siblings = ["apples", "pears"]
        for value in siblings:
            self.put(key, value, {"X-Sloop-Context": "none"})
        read = json.loads(self.node.request("GET", f"/kv/{key}"))
        assert len(read["siblings"]) == len(siblings), read
        self.keys[key] = {"values": siblings, "context": read["context"]}

        patches = [{"set": {"a": "1", "b": "2"}, "add": {"n": 50}}, {"remove": ["b"], "add": {"n": -8}, "opId": "1"}]
        for patch in patches:
            expected = {"values": ["1", "42"], "fields": {"a": "1"}, "counters": {"n": 42}}
            self.write("PATCH", f"{stage}/fields", expected, json.dumps(patch))

        key = f"{stage}/cart"
        for patch in [{"set": {"a": "1"}, "add": {"n": 7, "removed": 5}}, {"remove": ["removed"]}]:
            expected = {"values": ["1", "7"], "fields": {"a": "1"}, "counters": {"n": 7}, "removedCounter": "removed"}
            self.write("PATCH", key, expected, json.dumps(patch), {"X-Sloop-Ttl": "30000d"})
        expected["fieldsExpireAtMillis"] = json.loads(self.node.request("GET", f"/kv/{key}"))["fieldsExpireAtMillis"]

        self.write_counters(stage, previous)

        self.write("POST", f"={stage}/counter?add=50", {"values": ["50"]})
        self.write("POST", f"={stage}/counter?add=-8", {"values": ["42"]})

        assert self.node.redis(f"SET {stage}/string hello") == "+OK"
        assert self.node.redis(f"HSET {stage}/hash name ada year 1815") == ":2"
        patch = {"set": {"city": "london"}, "add": {"visits": 3}, "opId": f"{stage}-visit"}
        self.node.request("PATCH", f"/kv/=db0/{stage}/hash", json.dumps(patch))
        assert self.node.redis(f"ZADD {stage}/scores 2.5 ada -1 bob") == ":2"
        assert self.node.redis(f"SET {stage}/spliced {'s' * LARGE_REPEAT}") == "+OK"
        assert self.node.redis(f"APPEND {stage}/spliced tail") == f":{LARGE_REPEAT + 4}"
        assert self.node.redis(f"RPUSH {stage}/list b c") == ":2"
        assert self.node.redis(f"LPUSH {stage}/list a") == ":3"
        assert self.node.redis(f"SADD {stage}/set ada bob ada") == ":2"
        members = " ".join(f"{score} member{score}" for score in range(LARGE_SET_MEMBERS))
        assert self.node.redis(f"ZADD {stage}/ranking {members}") == f":{LARGE_SET_MEMBERS}"
        assert self.node.redis(f"ZADD {stage}/ranking 1500.5 late") == ":1"
        self.redis |= {
            f"LRANGE {stage}/list 0 -1": "[a b c]",
            f"SMISMEMBER {stage}/set ada bob eve": "[:1 :1 :0]",
            f"ZRANGE {stage}/ranking 1500 1502 WITHSCORES": "[member1500 1500 late 1500.5 member1501 1501]",
            f"GETRANGE {stage}/spliced {LARGE_REPEAT - 2} -1": "sstail",
            f"GET {stage}/string": "hello",
            f"HMGET {stage}/hash name year city visits": "[ada 1815 london 3]",
            f"ZRANGE {stage}/scores 0 -1 WITHSCORES": "[bob -1 ada 2.5]",
        }
        names = ["string", "hash", "scores", "spliced", "list", "set", "ranking"]
        self.written |= {f"=db0/{stage}/{name}" for name in names}


def wait_for_metric(nodes, name, condition):
    """Waits until the sum of a metric over these nodes satisfies `condition`, and returns it."""
    deadline = time.monotonic() + 60
    while not condition(total := sum(node.metric(name) for node in nodes)):
        assert time.monotonic() < deadline, f"timed out while {name} was {total}"
        time.sleep(0.05)
    return int(total)


def populate(nodes, output):
    """Writes three stages, which are named after where their keys end up. Returns the expected contents."""
    survivors = nodes[:2]
    writer = Writer(nodes)
    backups = ["backup-1.gz", "backup-2.gz", "backup.gz"]
    # Only compaction compresses tables, and it has reached every tree after 12 flushes.
    writer.write_stage("compacted")
    for number in range(12):
        for index in range(16):
            writer.put(f"compacted/{index}", f"version {number}")
        for node in survivors:
            node.flush()
    wait_for_metric(survivors, "sloop_compaction_written_bytes_total", lambda total: total > 0)
    wait_for_metric(survivors, "sloop_compaction_debt_bytes", lambda total: total == 0)
    nodes[0].run("wait", "--for", "converged")
    cursor = json.loads(nodes[0].request("GET", "/changes?cursor=now"))["cursor"]
    nodes[0].run("backup", "create", output / backups[0])

    nodes[2].kill()
    writer.nodes = survivors
    writer.written.clear()
    writer.write_stage("flushed", previous="compacted")
    wait_for_metric(survivors, "sloop_hints", lambda total: total >= len(writer.written))
    nodes[0].run("backup", "create", output / backups[1], "--since", output / backups[0])
    for node in survivors:
        node.flush()

    writer.write_stage("logged", previous="flushed")
    hints = wait_for_metric(survivors, "sloop_hints", lambda total: total >= len(writer.written))
    tombstones = sum(not expected["values"] for expected in writer.keys.values())
    wait_for_metric(survivors, "sloop_tombstones", lambda total: total == 2 * tombstones)
    nodes[0].run("backup", "create", output / backups[2], "--since", output / backups[1])
    # Nothing waits for a hint to be durable, but this write follows the hints in both logs.
    writer.put("logged/empty", "")
    changes = {"cursor": cursor, "keys": sorted(writer.written)}
    return {
        "changes": changes,
        "clusterVersion": json.loads(nodes[0].request("GET", "/admin/cluster"))["version"],
        "earlierBackups": backups[:-1],
        "hints": hints,
        "keys": writer.keys,
        "redis": writer.redis,
    }


def verify_files(node):
    """Asserts that each stage is stored where its name says."""
    log, tables, blobs = map(node.read_files, ["wal/**/*", "lsm/**/tables/*", "lsm/**/blobs/*"])
    for kind in [b"", b"="]:
        assert b"value of %bflushed/deleted-later" % kind in tables
        assert b"large %bflushed value," % kind in blobs
        assert b"large %blogged value," % kind * LARGE_REPEAT in log
        assert b"value of %blogged/plain" % kind in log
    assert b"tail" in log and b"stail" not in log, f"{node.name} has not logged a splice"
    assert b"logged" not in tables + blobs, f"{node.name} has flushed its log"


def pack(scratch, names, archive):
    """Archives the data directories as sparse files, because they contain hundreds of megabytes of zeros."""
    sparse = scratch / "sparse"
    sparse.mkdir()
    subprocess.run(["cp", "-R", "--sparse=always", *names, sparse], cwd=scratch, check=True)
    options = ["--format=gnu", "--sparse", "--owner=0", "--group=0", "--numeric-owner", f"--mtime=@{START_SECONDS}"]
    subprocess.run(["tar", "-czf", archive, *options, *names], cwd=sparse, check=True)


def generate(binary, scratch, output):
    clock = scratch / "clock.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-o", clock, TESTS / "it/cluster/clock.c", "-ldl"], check=True)
    launcher.ENV |= {"LD_PRELOAD": str(clock), "CLOCK_SKEW": str(START_SECONDS - int(time.time()))}
    # These addresses stay in the member table, so they must be ones that no test listens on.
    nodes = [Node(binary, scratch, f"n{index}", f"127.1.0.{index + 1}", 23000, OPTIONS) for index in range(3)]
    with contextlib.ExitStack() as stack:
        for node in nodes:
            node.peers = nodes
            node.start()
            stack.callback(node.kill)
        for node in nodes:
            node.wait_until_ready()
        expected = populate(nodes, output)
    assert expected["keys"]["=logged/plain"]["revision"] < (START_SECONDS + 3600) * 10**6, "the clock was not set back"
    for node in nodes[:2]:
        verify_files(node)
    pack(scratch, [node.name for node in nodes], output / "cluster.tar.gz")
    (output / "expected.json").write_text(json.dumps(expected, indent=2, sort_keys=True) + "\n")
    commit = re.search(r"commit (\w+)", subprocess.check_output([binary, "--version"], text=True))[1]
    (output / "commit").write_bytes(subprocess.check_output(["git", "rev-parse", "--verify", commit], cwd=TESTS))


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="the release's sloop binary: a release build, dynamically linked")
    parser.add_argument("output", type=Path, help="the directory to create")
    arguments = parser.parse_args()
    if arguments.output.exists():
        sys.exit(f"{arguments.output} already exists, and a release's data must never be regenerated")
    with tempfile.TemporaryDirectory() as scratch:
        output = Path(scratch, "output")
        output.mkdir()
        generate(arguments.binary, Path(scratch), output)
        shutil.copytree(output, arguments.output, copy_function=shutil.copyfile)


if __name__ == "__main__":
    main()
