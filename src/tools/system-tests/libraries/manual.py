"""Checks docs/redis.md against the code and the tests, and runs its procedures with a real redis-server.

    SLOOP=$PWD/target/release/sloop /var/tmp/sloop-pip-tools/bin/python src/tools/system-tests/libraries/manual.py
"""

import contextlib
import os
import re
import subprocess
import sys
import tempfile
import unittest
from pathlib import Path

import redis
from sessions import DRIVERS, HOST, TIMEOUT_SECONDS, Cluster, is_listening, wait_until

ROOT = Path(__file__).resolve().parents[4]
REDIS_PORT, SLOOP_PORT = 6380, 7602


def section(title):
    return (ROOT / "docs/redis.md").read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]


def snippet(title, language):
    return section(title).split(f"```{language}\n")[1].split("```")[0]


def contents(client):
    """Returns the value and the expiry time of each key."""
    read = {b"string": client.get, b"hash": client.hgetall, b"set": client.smembers}
    read[b"list"] = lambda key: client.lrange(key, 0, -1)
    read[b"zset"] = lambda key: client.zrange(key, 0, -1, withscores=True)
    return {key: (read[client.type(key)](key), client.pexpiretime(key)) for key in client.keys()}


class Procedures(unittest.TestCase):
    def setUp(self):
        self.directory = self.enterContext(tempfile.TemporaryDirectory(prefix="sloop-manual-"))
        self.cluster = Cluster(os.environ["SLOOP"], Path(self.directory), self.enterContext(contextlib.ExitStack()))
        self.cluster.start()
        self.env = {**os.environ, "REDISCLI_AUTH": self.cluster.token}

    def connect(self, port, db=0):
        return self.enterContext(redis.Redis(HOST, port, db, self.cluster.token))

    def output(self, *command):
        return subprocess.check_output(command, env=self.env, text=True, timeout=TIMEOUT_SECONDS)

    def test_trial_shows_rejections(self):
        with self.assertRaises(redis.ResponseError):
            self.connect(SLOOP_PORT).pfadd("uniques", "member")
        command = snippet("Does my application fit?", "sh").replace("127.0.0.1", HOST)
        command = command.replace("curl", f"curl --noproxy '*' --oauth2-bearer {self.cluster.token}")
        self.assertIn('command="pfadd"} 1', self.output("sh", "-c", command))

    def test_data_moves_in_and_out(self):
        command = ["redis-server", "--bind", HOST, "--port", str(REDIS_PORT), "--requirepass", self.cluster.token]
        self.cluster.spawn(command, cwd=self.directory, stdout=subprocess.DEVNULL)
        wait_until("Redis accepts connections", lambda: is_listening(REDIS_PORT))
        original = self.connect(REDIS_PORT)
        for i in range(100):
            original.set(f"string{i}", bytes(range(256)) * i)
            original.hset(f"hash{i}", mapping={field: i for field in range(i + 1)})
            original.zadd(f"zset{i}", {bytes([255, member]): (member - 50) / 7 for member in range(i + 1)})
            original.rpush(f"list{i}", *range(i + 1), b"\xff", 0)
            original.sadd(f"set{i}", *range(i + 1), b"\xff")
        original.zadd("extremes", {"a": "-inf", "b": 5e-324, "c": 1_800_000_000_000_001, "d": 1e308, "e": "inf"})
        for key in original.keys("*[02468]"):
            original.expire(key, 3600)
        self.connect(REDIS_PORT, db=3).set("other", "database")
        expected = contents(original)

        self.env |= {"SLOOP_TOKEN": self.cluster.token, "SLOOP_ADDR": f"{HOST}:{Cluster.PORTS[0]}"}
        self.output(self.cluster.binary, "import", f"redis://{HOST}:{REDIS_PORT}")
        self.assertEqual(contents(self.connect(SLOOP_PORT)), expected)
        self.assertEqual(contents(self.connect(SLOOP_PORT, db=3)), {b"other": (b"database", -1)})

        original.flushall()
        move_out = snippet("Moving data", "python").replace("6379", str(REDIS_PORT))
        move_out = move_out.replace("Redis(", f"Redis({HOST!r}, password={self.cluster.token!r}, ")
        # The first run crashes just before it would set an expiry.
        self.output(sys.executable, "-c", move_out.replace("target.pexpireat(key, expires_at)", "raise SystemExit"))
        self.assertLessEqual(contents(original).items(), expected.items())
        for _ in range(2):
            self.output(sys.executable, "-c", move_out)
        self.assertEqual(contents(original), expected)

    def test_dump_and_backup_restore_every_type(self):
        client = self.connect(SLOOP_PORT)
        client.set("string", "value")
        client.hset("hash", "field", "value")
        client.zadd("zset", {b"\xff": 0.1, "last": "inf"})
        client.rpush("list", "b", b"\xff", "b")
        client.sadd("set", "a", b"\xff")
        client.hset("large", mapping=dict.fromkeys(range(2000), "value"))
        client.expire("zset", 3600)
        expected = contents(client)
        self.env |= {"SLOOP_TOKEN": self.cluster.token, "SLOOP_ADDR": f"{HOST}:{Cluster.PORTS[0]}"}
        for save, restore in [("dump >", "load <"), ("backup create", "backup restore --yes")]:
            shell = [self.cluster.binary, Path(self.directory, save.split()[0])]
            self.output("sh", "-c", f'"$0" {save} "$1"', *shell)
            client.flushall()
            self.output("sh", "-c", f'"$0" {restore} "$1"', *shell)
            self.assertEqual(contents(client), expected)

    def test_redis_cli_inspects_keys(self):
        client = self.connect(SLOOP_PORT)
        client.mset({"short": "a", "long": "abc"})
        client.hset("hash", mapping={"a": 1, "b": 2})
        client.zadd("zset", {"a": 1})
        cli = ["redis-cli", "-h", HOST, "-p", str(SLOOP_PORT)]
        self.assertCountEqual(self.output(*cli, "--scan").split(), ["short", "long", "hash", "zset"])
        summary = self.output(*cli, "--bigkeys")
        self.assertRegex(summary, r"Biggest +string found \W+long\W+ has 3 bytes")
        self.assertRegex(summary, r"Biggest +hash found \W+hash\W+ has 2 fields")
        self.assertRegex(summary, r"Biggest +zset found \W+zset\W+ has 1 members")
        # --stat runs until its output is closed.
        stat = self.output("sh", "-c", 'stdbuf -oL "$@" --stat -i 0.01 | head -n 4', "sh", *cli)
        self.assertRegex(stat.splitlines()[3], r"^0 +[\d.]+[BKMG] +\d+ +0 +\d+ \(\+\d+\) +\d+")


class Tables(unittest.TestCase):
    def test_bold_libraries_are_those_that_the_tests_run(self):
        gate = (ROOT / ".ci/run").read_text()
        pins = gate + Path(__file__).with_name("requirements.txt").read_text()
        versions = dict(re.findall(r"([\w@/-]+)(?:==|@)(\d+\.\d+)", pins))
        drivers = {
            "django": "Django {Django}",
            "flask-caching": "Flask-Caching {Flask-Caching}",
            "connect-redis": "connect-redis {connect-redis}",
            "keyv": "@keyv/redis {@keyv/redis}",
            # These are not pinned, but come from the distribution. The versions are those of Debian 12.
            "php": "sessions in phpredis 5.3",
            "rails": "Rails 6.1",
        }
        self.assertCountEqual(" ".join(re.findall(r"^ +redis_libraries (.+)", gate, re.M)).split(), DRIVERS)
        in_locks_test = ["redis-py {redis}", "limits {limits}"]
        tested = [drivers[name] for name in DRIVERS] + in_locks_test
        bold = re.findall(r"\*\*(.+?)\*\*", table("Libraries"))
        self.assertCountEqual(bold, [name.format_map(versions) for name in tested])

    def test_listed_commands_are_the_supported_ones(self):
        rows = re.findall(r'^    \("([\w|]+)", -?\d+, (.+)\),$', (ROOT / "src/resp/table.rs").read_text(), re.M)
        supported = " ".join(name for name, kind in rows if not re.search("Unsupported|Unknown|FUNCTION", kind))
        listed = set(re.findall(r"[A-Z_]{2,}", table("Commands"))) - {"OK", "BYLEX"}
        self.assertEqual(listed, set(re.findall(r"\w+", supported.upper())))


def table(title):
    return "\n".join(line for line in section(title).splitlines() if line.startswith("|"))


if __name__ == "__main__":
    unittest.main()
