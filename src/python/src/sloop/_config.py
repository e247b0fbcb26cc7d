"""The settings of a client."""

import ipaddress
import os
import re
import ssl
import string
import sys
from collections.abc import Iterable
from typing import NamedTuple

from ._arguments import to_bytes, to_int, to_timeout, wrong_type
from ._types import Duration
from .errors import ArgumentError

DEFAULT_PORT = 7600
"""The port of the binary protocol, which is used if an address has none."""

DEFAULT_TIMEOUT = 5.0
DEFAULT_HEDGE_PERCENT = 2

MAX_TOKEN_BYTES = 256

_INVISIBLE = {"\n": "a line break", "\r": "a line break", " ": "a space", "\t": "a tab"}


class Address(NamedTuple):
    host: str
    port: int

    @property
    def is_ip(self) -> bool:
        try:
            ipaddress.ip_address(self.host)
        except ValueError:
            return False
        return True

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


def parse_address(text: object) -> Address:
    """Parses `HOST`, `HOST:PORT`, `IPV6` or `[IPV6]:PORT`."""
    if not isinstance(text, str):
        raise wrong_type("the address of a node", 'a str such as "localhost:7600"', text)
    text = text.strip()
    if "://" in text:
        raise ArgumentError(f"the address of a node is not a URL: pass HOST or HOST:PORT (default {DEFAULT_PORT})")
    if text.count(":") > 1 and not text.startswith("["):
        text = f"[{text}]"
    match = re.fullmatch(r"(?:\[([0-9a-fA-F:.]+(?:%\w+)?)\]|([\w.-]+))(?::([0-9]{1,5}))?", text)
    if match is None or text.isdigit() or not 0 < int(match[3] or DEFAULT_PORT) < 65536:
        raise ArgumentError(f"{text!r} is not the address of a node: pass HOST or HOST:PORT, with a port up to 65535")
    address = Address(match[1] or match[2], int(match[3] or DEFAULT_PORT))
    try:
        if match[1]:
            ipaddress.IPv6Address(address.host)
        address.host.encode("idna")
    except ValueError:
        raise ArgumentError(f"{address.host!r} is not a valid host name or IP address") from None
    return address


class Config:
    """The validated arguments of `Client` or `AsyncClient`."""

    def __init__(
        self,
        nodes: str | Iterable[str],
        token: str | bytes | None,
        timeout: Duration,
        tls_ca: str | os.PathLike[str] | None,
        ssl_context: ssl.SSLContext | None,
        routing: bool,
        hedge_percent: int,
    ) -> None:
        if isinstance(nodes, bytes) or not isinstance(nodes, Iterable):
            raise wrong_type("nodes", "a str or a list of str", nodes)
        self.seeds = list(dict.fromkeys(map(parse_address, nodes.split(",") if isinstance(nodes, str) else nodes)))
        if not self.seeds:
            raise ArgumentError("nodes must contain at least one address")
        self.token = b"" if token is None else _parse_token(token)
        self.timeout = to_timeout(timeout)
        self.tls = _tls_context(tls_ca, ssl_context)
        self.routing = routing
        self.hedge_percent = to_int("hedge_percent", hedge_percent, 0, 100)

    def __str__(self) -> str:
        return ",".join(map(str, self.seeds))


def _parse_token(token: object) -> bytes:
    """Checks a token, and removes what editors add to its file. No error reveals the token."""
    text = to_bytes("token", token, sys.maxsize).decode("utf-8-sig", "replace").strip(string.whitespace)
    if invalid := re.search(r"[^!-~]", text):
        other = "a control character" if invalid[0].isascii() else "a character that is not ASCII"
        raise ArgumentError(
            f"token has {_INVISIBLE.get(invalid[0], other)} at position {invalid.start() + 1}, "
            "but must be one line of visible ASCII characters: check how it was copied or read"
        )
    return to_bytes("token", text, MAX_TOKEN_BYTES)


def _tls_context(ca: object, context: object) -> ssl.SSLContext | None:
    if context is not None:
        if ca is not None:
            raise ArgumentError("pass only one of tls_ca and ssl_context")
        if not isinstance(context, ssl.SSLContext):
            raise wrong_type("ssl_context", "an ssl.SSLContext", context)
        return context
    if ca is None:
        return None
    if not isinstance(ca, (str, os.PathLike)):
        raise wrong_type("tls_ca", "the path of a PEM file", ca)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    try:
        context.load_verify_locations(ca)
    except OSError as error:
        raise ArgumentError(f"cannot load a CA certificate from tls_ca={os.fspath(ca)!r}: {error}") from None
    return context
