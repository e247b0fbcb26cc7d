"""Writes keys through nodes that fail intermittently, and checks that each write is applied exactly once.

    python3 src/python/tests/retries.py 127.0.0.1:7600,127.0.0.1:7610
"""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

import sloop

NAMES = [f"retry {n}" for n in range(10)]

with sloop.Client(sys.argv[1], deadline=4) as client:
    for name in NAMES:
        client.put(name, name, context=sloop.SIBLING)
    for name, entry in zip(NAMES, client.pipeline(map(sloop.get, NAMES))):
        assert entry.values() == [name.encode()], f"{name}: {entry.values()}"
