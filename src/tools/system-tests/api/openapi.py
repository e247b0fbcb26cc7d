"""Checks a node and its OpenAPI document with Schemathesis and a client from openapi-python-client.

    pip install -r src/python/tests/requirements.txt
    python3 src/tools/system-tests/api/openapi.py http://127.0.0.1:7601

The node gets random writes and cluster changes, so it must be a test node. It needs `change_retention`.
"""

import io
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from urllib.request import urlopen

URL = sys.argv[1]
TOOLS = Path(sys.executable).parent
CONFIG = Path(__file__).resolve().with_name("schemathesis.toml")

# See schemathesis.toml.
UNCHECKABLE = {"X-Sloop-Context", "X-Sloop-Op-Id", "If-Match", "If-None-Match", "X-Sloop-Ttl", "X-Sloop-Expires-At"}
UNCHECKABLE |= {"Idempotency-Key", "start", "end", "reverse"}
UNCHECKABLE |= {"cursor", "quorum", "w", "endToken", "deadline_ms", "X-Deadline-Ms", "touch", "wait"}


def run(tool, *arguments):
    # The generator runs ruff, which is installed next to it.
    subprocess.run([TOOLS / tool, *arguments], check=True, env=os.environ | {"PATH": f"{TOOLS}:{os.environ['PATH']}"})


def check_generated_client():
    options = ["--meta", "none", "--output-path", "generated", "--fail-on-warning"]
    run("openapi-python-client", "generate", "--url", f"{URL}/admin/openapi.json", *options)
    sys.path.insert(0, os.getcwd())
    from generated import Client
    from generated.api.cluster import cluster
    from generated.api.keys import batch_get, changes, delete, edit, get, list_, patch, put
    from generated.models import BatchGetRequest, PatchRequest, WriteRequest
    from generated.types import File

    client = Client(URL, raise_on_unexpected_status=True)
    assert put.sync("a b/c", client=client, body=WriteRequest(value_base_64="aGk="), x_sloop_ttl="1h").ok
    first = get.sync_detailed("a b/c", client=client)
    assert first.parsed.value_base_64 == "aGk=" and first.parsed.siblings[0].expires_at_millis
    assert get.sync_detailed("a b/c", client=client, if_none_match=first.headers["ETag"]).status_code == 304

    assert put.sync("a b/c", client=client, body=File(io.BytesIO(b"\0\xff"))).ok
    assert get.sync("a b/c", client=client).value_base_64 == "AP8="
    pages = [list_.sync(client=client, prefix="a b")]
    while pages[-1].next_ is not None:
        pages.append(list_.sync(client=client, prefix="a b", cursor=pages[-1].next_))
    assert [entry.key for page in pages for entry in page.keys] == ["a b/c"]
    cursor = changes.sync(client=client, cursor="now").cursor
    assert delete.sync("a b/c", client=client).tombstone
    assert get.sync("a b/c", client=client).found is False
    page = changes.sync(client=client, cursor=cursor)
    assert [entry.key for entry in page.keys] == ["a b/c"] and page.complete
    batch = batch_get.sync(client=client, body=BatchGetRequest.from_dict(page.to_dict()))
    assert [result.found for result in batch.results] == [False]
    assert patch.sync("cart", client=client, body=PatchRequest.from_dict({"set": {"a": "1"}, "add": {"n": 2}})).ok
    cart = get.sync("cart", client=client)
    assert cart.fields["a"] == "1" and cart.counters["n"] == 2
    renewed = patch.sync("cart", client=client, x_sloop_ttl="1h")
    assert get.sync("cart", client=client).fields_expire_at_millis == renewed.expires_at_millis
    assert edit.sync("=count", client=client, add=-2).sum_ == -2
    etag = get.sync_detailed("=count", client=client).headers["ETag"]
    assert put.sync("=count", client=client, body=File(io.BytesIO(b"0")), if_match=etag).ok
    assert len(cluster.sync(client=client).nodes) == 1


def check_with_schemathesis():
    options = ["--url", URL, "--checks", "all", "--max-examples", "10", "--seed", "1", "--no-color"]
    document = json.load(urlopen(f"{URL}/admin/openapi.json"))
    # The node accepts more than generated clients should send: any value for a PUT, and null for an omitted body.
    schemas = document["components"]["schemas"]
    schemas["WriteRequest"] = {"dependentSchemas": {"valueBase64": schemas["WriteRequest"]}}
    document["paths"]["/kv/{key}"]["put"]["requestBody"]["required"] = False
    for name in ["DeleteRequest", "PatchRequest", "ScrubRequest", "CommitRequest", "PlanRequest", "EmptyRequest"]:
        schemas[name]["type"] = ["object", "null"]
    Path("lenient.json").write_text(json.dumps(document))
    run("schemathesis", "--config-file", CONFIG, "run", "lenient.json", *options)

    for path in document["paths"].values():
        for operation in path.values():
            operation["parameters"] = [one for one in operation["parameters"] if one["name"] not in UNCHECKABLE]
    # An edit needs either `add` or `touch`.
    next(one for one in document["paths"]["/kv/{key}"]["post"]["parameters"] if one["name"] == "add")["required"] = True
    # A linearizable key accepts fewer options.
    for method in ["get", "put", "patch", "delete"]:
        key = next(one for one in document["paths"]["/kv/{key}"][method]["parameters"] if one["name"] == "key")
        key["schema"]["pattern"] = "^[^=]"
    for envelope in [schemas["WriteRequest"]["dependentSchemas"]["valueBase64"], schemas["DeleteRequest"]]:
        envelope["properties"]["context"] = {"enum": [None]}
    # A patch without a TTL needs at least one change, and none may name a field twice.
    document["paths"]["/kv/{key}"]["patch"]["requestBody"]["required"] = True
    changes = {"set": {"a": "1"}, "setBase64": {"b": "AP8="}, "remove": ["c"], "add": {"d": -1}}
    schemas["PatchRequest"] = {"type": "object", "enum": [changes]}
    Path("strict.json").write_text(json.dumps(document))
    run("schemathesis", "run", "strict.json", "--include-path-regex", "^/kv/|^/changes|merkle", *options)


with tempfile.TemporaryDirectory() as directory:
    os.chdir(directory)
    check_generated_client()
    check_with_schemathesis()
