"""Checks that unmodified limiters, semaphores and locks really limit, on three nodes behind HAProxy.

`.ci/run interop` installs them and runs this file. It needs SLOOP, NODE_PATH, and `php` and `traefik` on the PATH.
"""

import contextlib
import json
import os
import subprocess
import tempfile
import unittest
import urllib.error
import urllib.request
from pathlib import Path

from sessions import BALANCER_PORT, HOST, TIMEOUT_SECONDS, Cluster, wait_until

TRAEFIK_PORTS = 8081, 8082
BURST = 5


def http_status(port, path):
    """Returns the status of a GET, or None if the server does not listen yet."""
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    try:
        with opener.open(f"http://{HOST}:{port}{path}", timeout=TIMEOUT_SECONDS) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except urllib.error.URLError:
        return None


class Limiters(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.directory = Path(cls.enterClassContext(tempfile.TemporaryDirectory(prefix="sloop-limiters-")))
        cls.cluster = Cluster(os.environ["SLOOP"], cls.directory, cls.enterClassContext(contextlib.ExitStack()))
        cls.cluster.start()

    def run_check(self, program, file, name, *arguments):
        url = f"redis://:{self.cluster.token}@{HOST}:{BALANCER_PORT}"
        command = [program, Path(__file__).parent / "drivers" / file, name, url, *arguments]
        self.assertEqual(subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS), "passed\n")

    def test_ratelimiter(self):
        self.run_check("node", "limiters.cjs", "ratelimiter")

    def test_sliding_windows_hold_their_limit(self):
        for library in ["ratelimiter", "rolling-rate-limiter"]:
            for limit in ["5", "1100", "2500"]:
                with self.subTest(library=library, limit=limit):
                    self.run_check("node", "limiters.cjs", "window", library, limit)

    def test_redis_semaphore(self):
        self.run_check("node", "limiters.cjs", "semaphore")

    def test_sesamecare_redlock(self):
        self.run_check("node", "limiters.cjs", "redlock")

    def test_symfony_lock(self):
        self.run_check("php", "limiters.php", "symfony")

    def test_phpredis_throws_on_rejection(self):
        self.run_check("php", "limiters.php", "rejections")

    def test_two_instances_of_traefik_share_a_limit(self):
        store = {"endpoints": [f"{HOST}:{BALANCER_PORT}"], "password": self.cluster.token, "readTimeout": "30s"}
        limit = {"average": 1, "period": "1h", "burst": BURST, "redis": store}
        routers = {
            "ready": {"rule": "Path(`/ready`)", "service": "ping@internal"},
            "limited": {"rule": "Path(`/limited`)", "service": "ping@internal", "middlewares": ["limit"]},
        }
        # JSON is valid YAML.
        routes = self.directory / "routes.yml"
        routes.write_text(json.dumps({"http": {"routers": routers, "middlewares": {"limit": {"rateLimit": limit}}}}))
        for port in TRAEFIK_PORTS:
            options = [f"--entrypoints.web.address={HOST}:{port}", f"--providers.file.filename={routes}"]
            self.cluster.spawn(["traefik", *options, "--ping.manualrouting", "--global.checknewversion=false"])
        wait_until("Traefik is ready", lambda: all(http_status(port, "/ready") == 200 for port in TRAEFIK_PORTS))
        statuses = [http_status(port, "/limited") for port in TRAEFIK_PORTS * 10]
        self.assertEqual(statuses, [200] * BURST + [429] * (len(statuses) - BURST))


if __name__ == "__main__":
    unittest.main()
