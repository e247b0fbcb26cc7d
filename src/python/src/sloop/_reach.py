"""Keeps an unencrypted token inside a tunnel.

Nodes advertise the addresses that they have on their own network. If a client reaches them through a tunnel, these
addresses belong to other programs on the client's network or machine, and a handshake would give them the token.
"""

import ipaddress
from collections.abc import Collection
from dataclasses import replace

from ._config import Address
from ._types import Ring

# Routing does not dial an address without a port.
_UNROUTABLE = ("", 0)


def is_local(ip: str) -> bool:
    """Returns whether a connection to an IP address stays on this machine's loopback interface."""
    address = ipaddress.ip_address(ip)
    return address.is_loopback or address.is_unspecified


def restrict(ring: Ring, seeds: Collection[Address]) -> Ring:
    """Removes the addresses that must not get a token without TLS. `seeds` are the IP addresses of the seed nodes.

    With only local seed nodes, a client dials local addresses at most, and those only if a node advertises a seed's,
    which shows that it is no tunnel.
    """
    if not all(is_local(seed.host) for seed in seeds):
        return ring
    is_direct = any(node.address in seeds for node in ring.nodes)
    nodes = [
        node if is_direct and is_local(node.address[0]) else replace(node, address=_UNROUTABLE) for node in ring.nodes
    ]
    return replace(ring, nodes=nodes)
