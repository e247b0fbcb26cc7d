"""Runs the examples in the documentation."""

import re

import pytest

from harness import REPOSITORY


@pytest.mark.parametrize("page", ["docs/clients/python.md", "src/python/README.md"])
def test_examples_run(page, node, secure_nodes, hosts, monkeypatch):
    hosts.update({"localhost": [node.ip], "sloop.internal": [secure_nodes[0].ip]})
    monkeypatch.chdir(secure_nodes[0].directory)
    text = (REPOSITORY / page).read_text()
    examples = list(re.finditer(r"^```python\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))
    assert examples
    # Later examples continue the earlier ones.
    scope = {"__name__": "__main__"}
    for example in examples:
        padding = "\n" * text.count("\n", 0, example.start(1))
        exec(compile(padding + example[1], REPOSITORY / page, "exec"), scope)
    scope["client"].close()
