"""Maps keys to partitions, and partitions to cores (section 8 of the protocol reference)."""

import functools
import struct

_PRIME = 0x6EED0E9DA4D94A4F
_MASK = 2**64 - 1


def seahash(data: bytes) -> int:
    """Returns the 64-bit SeaHash of `data` with the default seeds."""
    a, b, c, d = 0x16F11FE89B0D677C, 0xB480A793D8E6C86C, 0x6FE2E5AAF078EBC9, 0x14F994A4C5259381
    # The diffusion function appears twice, because calling it would cost more than its arithmetic.
    for (word,) in struct.iter_unpack("<Q", data + bytes(-len(data) % 8)):
        x = (a ^ word) * _PRIME & _MASK
        a, b, c, d = b, c, d, (x ^ x >> 32 + (x >> 60)) * _PRIME & _MASK
    x = (a ^ b ^ c ^ d ^ len(data)) * _PRIME & _MASK
    return (x ^ x >> 32 + (x >> 60)) * _PRIME & _MASK


def hash_tag(key: bytes) -> bytes:
    """Returns the bytes between the first `{` and the next `}`, or nothing if a brace is missing."""
    tag, brace, _ = key.partition(b"{")[2].partition(b"}")
    return tag if brace else b""


@functools.lru_cache(maxsize=4096)
def partition_of(key: bytes, partitions: int) -> int:
    """Returns the partition of a key, which depends only on its hash tag if it has one."""
    return seahash(hash_tag(key) or key) * partitions >> 64


def core_of(partition: int, salt: int, cores: int) -> int:
    """Returns the core that serves a partition on a node with this salt and number of cores."""
    block, offset = divmod(partition, 16)
    shuffle = seahash(struct.pack("<QH", salt, block))
    slot = (offset * (shuffle | 1) + (shuffle >> 8)) % 16
    return (block * 16 + (slot ^ (slot >> 2))) % cores
