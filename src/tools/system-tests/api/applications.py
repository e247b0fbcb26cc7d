"""Runs one phase of the applications in docs/concepts/fields.md, with the Python client and over HTTP.

    applications.py before|during|after ADDRESS,HTTP_ADDRESS...

Each node is in another region. The first region is cut off in the second phase.
"""

import contextlib
import json
import math
import re
import sys
from http.client import HTTPConnection
from pathlib import Path
from types import SimpleNamespace

ROOT = Path(__file__).resolve().parents[4]
sys.path.insert(0, str(ROOT / "src/python/src"))

import sloop  # noqa: E402

CODE = re.findall(r"```python\n(.*?)```", (ROOT / "docs/concepts/fields.md").read_text(), re.DOTALL)[0]
USERS = 12


class HttpClient:
    def __init__(self, address):
        self.address = address

    def request(self, method, key, body=None, ttl=None, if_absent=False):
        headers = ({"X-Sloop-Ttl": f"{ttl}s"} if ttl else {}) | ({"If-None-Match": "*"} if if_absent else {})
        with contextlib.closing(HTTPConnection(self.address)) as connection:
            connection.request(method, f"/kv/{key}", json.dumps(body, default=bytes.decode) if body else None, headers)
            response = connection.getresponse()
            assert response.status in (200, 404), response.read()
            return json.load(response)

    def patch(self, key, ttl=None, if_absent=False, **changes):
        self.request("PATCH", key, changes, ttl, if_absent)

    def delete(self, key, context):
        self.request("DELETE", key, {"context": context})

    def get(self, key, staleness=None):
        found = self.request("GET", f"{key}?stale_ms=any" if staleness else key)
        fields = {name.encode(): text.encode() for name, text in found.get("fields", {}).items()}
        counters = {name.encode(): count for name, count in found.get("counters", {}).items()}
        return SimpleNamespace(fields=fields, counters=counters, context=found["context"].encode())


def run(phase, clients, user):
    for region, client in enumerate(clients):
        exec(CODE, scope := {"client": client})
        app = SimpleNamespace(**scope)
        if phase == "before":
            app.add_to_cart(user, f"old{region}", 1)
            app.update_profile(user, **{f"field{region}": "old"})
            app.report(user, "off")
        elif phase == "during":
            app.remove_from_cart(user, f"old{region}")
            app.add_to_cart(user, f"new{region}", 2)
            app.add_to_cart(user, "mistake", 1)
            app.remove_from_cart(user, "mistake")
            app.update_profile(user, **{f"field{region}": "new"})
            app.report(user, "on")
            app.add_to_cart(f"{user}-guest{region}", "gift", 1)
            assert app.show_cart(f"{user}-guest{region}") == {b"gift": b"1"}
            assert app.show_cart(f"{user}-absent") == {}
            guest_cart = f"cart:{user}-guest{region}"
            client.delete(guest_cart, context=client.get(guest_cart, staleness=math.inf).context)
            if isinstance(client, sloop.Client):
                client.update(f"opaque:{user}", lambda _: "value", quorum=1)
        else:
            order = app.check_out(user, f"{user}-{region}")
            assert order == ({"new0": 2, "new1": 2, "new2": 2} if region == 0 else {})
            assert app.check_out(f"{user}-guest{region}", f"{user}-empty{region}") == {}
            assert client.get(f"user:{user}").fields == {b"field0": b"new", b"field1": b"new", b"field2": b"new"}
            device = client.get(f"device:{user}")
            assert (device.fields, device.counters) == ({b"state": b"on"}, {b"events": 6}), device


def main(phase, *nodes):
    python = [sloop.Client(node.split(",")[0], routing=False, timeout=30) for node in nodes]
    http = [HttpClient(node.split(",")[1]) for node in nodes]
    for user in range(USERS):
        run(phase, python, f"python{user}")
        run(phase, http, f"http{user}")


if __name__ == "__main__":
    main(*sys.argv[1:])
