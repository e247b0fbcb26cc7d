"""TLS and tokens."""

import os
import ssl

import pytest

import sloop
from harness import run_sloop, wait_until


@pytest.fixture
def secure(connect, secure_nodes, hosts):
    """Creates clients for the first secure node, with the right settings unless they are overridden."""
    first = secure_nodes[0]
    hosts["sloop.internal"] = [first.ip]
    token = (first.directory / "shop.token").read_text()
    defaults = {"nodes": "sloop.internal", "token": token, "tls_ca": first.directory / "tls/ca.pem"}
    return lambda **overrides: connect(**defaults | overrides)


def test_large_values_over_tls(secure, key):
    client, value = secure(), os.urandom(1024) * 3000
    assert client.pipeline().put(f"cart:{key}", value).get(f"cart:{key}").execute()[1].value == value


def test_own_ssl_context(secure, secure_nodes):
    secure(tls_ca=None, ssl_context=ssl.create_default_context(cafile=secure_nodes[0].directory / "tls/ca.pem")).ping()


def test_replica_may_have_the_seeds_name(secure, destinations):
    client = secure()
    ring = client.ring()
    key = next(key for key in map("cart:{}".format, range(100)) if ring.replicas_of(key) == ["n2"])
    wait_until(lambda: client.put(key, "1") and destinations[key] == ("n2", 0))


def test_token_from_a_file_with_a_byte_order_mark(secure, secure_nodes):
    token = (secure_nodes[0].directory / "shop.token").read_text().strip()
    secure(token=f"\ufeff{token}\r\n").ping()


@pytest.mark.parametrize("token", [None, "wrong"])
def test_wrong_token(secure, token):
    with pytest.raises(sloop.AuthenticationError, match=r"sloop\.internal:7600: .*token"):
        secure(token=token).ping()


def test_token_without_permission(secure):
    with pytest.raises(sloop.PermissionDenied, match="cart:"):
        secure().put("user:1", "ann")


def test_node_requires_tls(secure):
    with pytest.raises(sloop.TLSError, match=r"requires TLS.*tls_ca"):
        secure(tls_ca=None).ping()


def test_node_has_no_certificate(secure, node):
    with pytest.raises(sloop.TLSError, match="check that the node has a certificate"):
        secure(nodes=node.ip).ping()


def test_certificate_for_another_name(secure, secure_nodes):
    with pytest.raises(sloop.TLSError, match=r"certificate was rejected: .*mismatch"):
        secure(nodes=secure_nodes[0].ip).ping()


def test_certificate_from_another_ca(secure, tmp_path):
    run_sloop("tls", "init", "tls", "n1,sloop.internal", cwd=tmp_path)
    with pytest.raises(sloop.TLSError, match="certificate was rejected"):
        secure(tls_ca=tmp_path / "tls/ca.pem").ping()
