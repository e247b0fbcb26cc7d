"""Ranges, and patches that depend on fields, against one node."""

import operator
import pickle
import random
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

import sloop
from harness import DROP_RESPONSE, Proxy
from sloop import ArgumentError, ArgumentTypeError, PreconditionFailed, _listing
from sloop import _protocol as wire
from sloop._core import Core

COMPARISONS = {"=": operator.eq, "!=": operator.ne, "<": operator.lt, "<=": operator.le, ">": operator.gt}
COMPARISONS |= {">=": operator.ge}


def fill(client: sloop.Client, keys: list[bytes]) -> None:
    pipeline = client.pipeline()
    for key in keys:
        pipeline.patch(key, set={"key": key})
    pipeline.execute()


@pytest.mark.parametrize("kind", ["", "="])
def test_ranges_are_slices_of_the_sorted_keys(client: sloop.Client, key: str, kind: str) -> None:
    generator, prefix = random.Random(1), f"{kind}{{{key}}}/".encode()
    suffixes = [b"", b"\0", b"a", b"a\0", b"a\xff", b"ab", b"b", b"c", b"d", b"\xff", b"\xff\xff"]
    keys = [prefix + suffix for suffix in suffixes] + [prefix.ljust(1040, b"\xff")]
    bounds = [b"", b"", b"\0", b"\xff", prefix + b"aa", prefix[:-1], prefix[:-1] + b"0", *keys]
    fill(client, [*keys, prefix[:-1], prefix[:-1] + b"0"])
    for deleted in keys.pop(7), keys.pop(6):
        client.delete(deleted)

    for _ in range(60):
        start, end = generator.choices(bounds, k=2)
        reverse, limit = generator.random() < 0.5, generator.choice([None, None, 0, 1, 4])
        expected = sorted((key for key in keys if start <= key and (not end or key < end)), reverse=reverse)[:limit]
        options = {"start": start, "end": end, "reverse": reverse, "limit": limit}
        options["page_size"] = generator.choice([1, 3, 1000])
        assert list(client.list(prefix, **options)) == expected, options
        found = [(key, entry.fields) for key, entry in client.entries(prefix, **options)]
        assert found == [(key, {b"key": key}) for key in expected], options


def test_entries_are_those_of_gets(client: sloop.Client, key: str) -> None:
    for name in key, f"={key}":
        client.put(f"{name}/value", "v", ttl=3600)
        client.put(f"{name}/empty", "")
        client.put(f"{name}/large", bytes(2_000_000))
        client.patch(f"{name}/fields", set={"a": b"\xff"}, add={"n": 2}, ttl=3600)
        entries = dict(client.entries(name, quorum=1))
        assert len(entries) == 4
        for listed, entry in entries.items():
            read = client.get(listed)
            assert (entry.siblings, entry.context) == (read.siblings, read.context)
            assert (entry.fields, entry.fields_expire_at) == (read.fields, read.fields_expire_at)
        assert [listed for listed, _ in client.entries(name, limit=3)] == list(client.list(name))[:3]


def test_newest_entries_take_one_request(client: sloop.Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = [f"={{{key}}}/{n}".encode() for n in range(10, 40)]
    fill(client, keys)
    assert list(client.list(f"={{{key}}}/")) == keys
    responses, read = [], wire.Reader.page
    monkeypatch.setattr(wire.Reader, "page", lambda reader: responses.append(read(reader)) or responses[-1])
    monkeypatch.setattr("sloop._commands.get", None)
    monkeypatch.setattr("sloop._commands.info", None)
    assert [key for key, _ in client.entries(f"={{{key}}}/", reverse=True, limit=10)] == keys[:-11:-1]
    assert [len(page.keys) for page in responses] == [10]


def test_key_deleted_before_its_get_does_not_count(
    client: sloop.Client, other: sloop.Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    keys = [f"{{{key}}}/{n}".encode() for n in range(10, 50)]
    fill(client, keys)
    read, execute_all, batches = wire.Reader.page, Core.execute_all, []

    def delete_first(core: Core, gets: list[wire.Request[sloop.Entry]], raise_on_error: bool) -> object:
        other.delete(keys[0])
        batches.append(len(gets))
        return execute_all(core, gets, raise_on_error)

    monkeypatch.setattr(wire.Reader, "page", lambda reader: read(reader)._replace(reads=[]))
    monkeypatch.setattr(Core, "execute_all", delete_first)
    assert [key for key, _ in client.entries(f"{{{key}}}/", limit=30)] == keys[1:31]
    assert (max(batches), sum(batches)) == (_listing.GETS_IN_FLIGHT, 31)


def passes(value: bytes | None, test: str, operand: int | bytes) -> bool:
    if test == "exists":
        return (value is not None) == operand
    if value is not None and isinstance(operand, bytes):
        return COMPARISONS[test](value, operand)
    if value is not None and re.fullmatch(rb"0|-?[1-9]\d*", value) and -(2**63) <= int(value) < 2**63:
        return COMPARISONS[test](int(value), operand)
    return test == "!="


def test_conditions_follow_their_definition(client: sloop.Client, key: str) -> None:
    generator, pipeline = random.Random(2), client.pipeline()
    numbers = [-(2**63), -1, 0, 9, 10, 2**63 - 2, 2**63 - 1]
    values = [b"", b"\xff", b"09", b"1.0", b"%d" % 2**63, *(b"%d" % number for number in numbers)]
    fields = {b"\xff%d" % index: value for index, value in enumerate(values)}
    client.patch(f"={key}", set=fields)

    def some_tests() -> dict[str, int | bytes]:
        tests = generator.sample([*COMPARISONS, "exists"], generator.choice([1, 1, 2]))
        return {test: generator.choice([True, False] if test == "exists" else numbers + values) for test in tests}

    conditions = [
        [
            {name: some_tests() for name in generator.sample([*fields, b""], generator.choice([1, 1, 2]))}
            for _ in range(generator.choice([1, 1, 2]))
        ]
        for _ in range(300)
    ]
    for condition in conditions:
        pipeline.patch(f"={key}", add={"applied": 1}, if_fields=condition)
    applied = 0
    for condition, result in zip(conditions, pipeline.execute(raise_on_error=False), strict=True):
        if any(
            all(passes(fields.get(name), *test) for name, tests in alternative.items() for test in tests.items())
            for alternative in condition
        ):
            applied += 1
            assert result.counts == {b"applied": applied}, condition
        else:
            named = {name: fields[name] for alternative in condition for name in alternative if name}
            assert (result.fields, result.nothing_written) == (named, True), condition
    assert 50 < applied < 250


def test_buyers_sell_exactly_the_stock(client: sloop.Client, key: str) -> None:
    def buy(_: int) -> int | None:
        try:
            return client.patch(f"={key}", add={"left": -1}, if_fields={"left": {">=": 1}}).counts[b"left"]
        except PreconditionFailed as error:
            assert pickle.loads(pickle.dumps(error)).fields == {b"left": b"0"}
            return None

    assert client.patch(f"={key}", set={"left": "25"}).counts == {}
    with ThreadPoolExecutor(8) as threads:
        assert sorted(left for left in threads.map(buy, range(40)) if left is not None) == list(range(25))


def test_replace_keeps_only_the_fields_of_the_patch(client: sloop.Client, key: str) -> None:
    key = f"={key}"
    created = client.patch(key, set={"a": "1", "n": "5"}, ttl=3600)
    assert client.patch(key, set={"b": "2"}, add={"n": 1}, replace=True, if_unchanged=created).counts == {b"n": 6}
    assert (client.get(key).fields, client.get(key).expires_at) == ({b"n": b"6", b"b": b"2"}, created.expires_at)
    with pytest.raises(PreconditionFailed):
        client.patch(key, replace=True, if_fields={"n": {"=": 6}}, if_unchanged=created)
    assert client.patch(key, replace=True, if_fields={"n": {"=": 6}}).revision == 0
    with pytest.raises(PreconditionFailed) as raised:
        client.patch(key, replace=True, if_fields={"n": {"=": 6}})
    assert (raised.value.fields, raised.value.revision, bool(client.get(key))) == ({}, 0, False)


def test_unknown_values_differ_from_missing_fields(client: sloop.Client, key: str) -> None:
    client.patch(f"={key}", set={"large": bytes(70_000)})
    for condition in {"if_fields": {"large": {"exists": False}}}, {"if_absent": True}:
        with pytest.raises(PreconditionFailed) as raised:
            client.patch(f"={key}", set={"a": "1"}, **condition)
        assert raised.value.fields is None


def test_retry_gets_the_counts_of_the_lost_response(proxy: Proxy, proxied: sloop.Client, key: str) -> None:
    proxied.patch(f"={key}", set={"left": "1"})
    proxy.faults.append(DROP_RESPONSE)
    result = proxied.patch(f"={key}", add={"left": -1, "sold": 1}, if_fields={"left": {">=": 1}})
    assert (result.counts, result.deduplicated) == ({b"left": 0, b"sold": 1}, True)


def test_counts_are_not_requested_from_an_older_node(
    client: sloop.Client, key: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = f"={key}"
    monkeypatch.setattr("sloop._pool.QUERIES", 0)
    first = client.patch(key, add={"n": 1}, if_absent=True)
    pipeline = client.pipeline().patch(key, add={"n": 8}, if_unchanged=first).get(key).patch(key, add={"n": 8})
    second, _, third = pipeline.execute()
    assert (first.counts, second.counts, third.counts, client.get(key).fields) == ({}, {}, {}, {b"n": b"17"})


def test_invalid_conditions_write_nothing(client: sloop.Client, key: str) -> None:
    for condition, error, message in [
        ({}, ArgumentError, "not an empty one"),
        ([], ArgumentError, "not be an empty list"),
        ({"left": {}}, ArgumentError, "the tests of 'left' must be a dict"),
        ("left >= 1", ArgumentTypeError, "if_fields must be a dict such as .* not str"),
        (True, ArgumentTypeError, "a dict or a list of dicts, not bool"),
        ({"left": 1}, ArgumentTypeError, "the tests of 'left' must be a dict"),
        ({"left": {"==": 1}}, ArgumentError, "unknown operator '==': use =, !="),
        ({"left": {">": 0.5}}, ArgumentTypeError, "an int, str or bytes, not float"),
        ({"left": {"=": True}}, ArgumentTypeError, "not bool"),
        ({"left": {"<": 2**63}}, ArgumentError, "must be between"),
        ({"left": {"exists": "no"}}, ArgumentTypeError, "True or False"),
        ([{"left": {"exists": False}}] * 1025, ArgumentError, "at most 1,024 tests"),
        ([{"left": {"!=": bytes(6_000_000)}}] * 2, ArgumentError, "10,485,760 bytes"),
    ]:
        with pytest.raises(error, match=message):
            client.patch(f"={key}", set={"a": "1"}, if_fields=condition)
    large = bytes(10_000_000)
    for arguments in {"if_fields": {"a": {"!=": large}}}, {"remove": [large]}:
        with pytest.raises(ArgumentError, match="10,485,760"):
            client.patch(f"={key}", set={"a": large}, **arguments)
    for option in {"replace": True}, {"if_fields": {"a": {"exists": False}}}:
        with pytest.raises(ArgumentError, match="needs a linearizable key"):
            client.patch(key, set={"a": "1"}, **option)
    assert not client.get(key) and not client.get(f"={key}")
    assert client.patch(f"={key}", set={"a": "1"}, if_fields=[{"left": {"exists": False}}] * 1024).revision


def test_invalid_ranges(client: sloop.Client) -> None:
    for arguments, error, message in [
        ({"prefix": "order:", "reverse": True}, ArgumentError, "complete hash tag"),
        ({"prefix": "{ann", "start": "{ann}/1"}, ArgumentError, "complete hash tag"),
        ({"prefix": "{}", "end": "{}/1"}, ArgumentError, "complete hash tag"),
        ({"start": 5}, ArgumentTypeError, "start must be str or bytes"),
        ({"end": "k" * 1041}, ArgumentError, "end has 1,041 bytes"),
        ({"reverse": "false"}, ArgumentTypeError, "reverse must be True or False"),
        ({"limit": -1}, ArgumentError, "limit must be between"),
    ]:
        for method in client.list, client.entries:
            with pytest.raises(error, match=message):
                list(method(**{"prefix": "{ann}/"} | arguments))
