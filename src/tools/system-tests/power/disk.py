"""An nbdkit plugin: a disk with a volatile write cache, whose power can be cut.

It serves the file `image` in the directory given as `directory=`. Other files there control it:

    ignore-flushes  while this exists, a flush succeeds but makes nothing durable
    cut             once this exists, the next flush cuts the power, and all later requests fail
    torn            created after the cut, with the number of writes that were torn
"""

import os
import random
from pathlib import Path

API_VERSION = 2
SECTOR_BYTES = 512
# ext4 verifies the checksum of its superblock, which has two sectors, before it replays the journal that would fix it.
SUPERBLOCK_END = 2048

settings = {}


class Disk:
    def __init__(self, directory, seed):
        self.directory = Path(directory)
        self.random = random.Random(seed)
        self.image = os.open(self.directory / "image", os.O_RDWR)
        self.has_power = True
        # The offset, old contents and new contents of each write since the last flush.
        self.unflushed = []

    def require_power(self):
        if not self.has_power:
            raise OSError("the power is off")

    def read(self, length, offset):
        self.require_power()
        return os.pread(self.image, length, offset)

    def write(self, data, offset):
        self.unflushed.append((offset, self.read(len(data), offset), data))
        os.pwrite(self.image, data, offset)

    def flush(self):
        self.require_power()
        is_honest = not (self.directory / "ignore-flushes").exists()
        if (self.directory / "cut").exists():
            self.has_power = False
            for offset, old, _ in reversed(self.unflushed):
                os.pwrite(self.image, old, offset)
            # The control loses its whole cache. That leaves an intact file system, in which only the clients can tell.
            torn = self.persist_some_sectors() if is_honest else 0
            (self.directory / "torn.new").write_text(str(torn))
            (self.directory / "torn.new").rename(self.directory / "torn")
            self.require_power()
        if is_honest:
            self.unflushed.clear()

    def persist_some_sectors(self):
        """Persists all, none or some of the sectors of each unflushed write. Returns how many writes were torn."""
        torn = 0
        for offset, _, new in self.unflushed:
            probability = self.random.choice([0, 1] if offset < SUPERBLOCK_END else [0, 0.5, 0.9, 1])
            sectors = range(0, len(new), SECTOR_BYTES)
            persisted = [start for start in sectors if self.random.random() < probability]
            for start in persisted:
                os.pwrite(self.image, new[start : start + SECTOR_BYTES], offset + start)
            torn += 0 < len(persisted) < len(sectors)
        return torn


# nbdkit calls these functions, one at a time: see nbdkit-python-plugin(3).


def config(key, value):
    settings[key] = value


def open(readonly):
    return Disk(**settings)


def get_size(disk):
    return os.fstat(disk.image).st_size


def pread(disk, buffer, offset, flags):
    buffer[:] = disk.read(len(buffer), offset)


def pwrite(disk, buffer, offset, flags):
    disk.write(bytes(buffer), offset)


def flush(disk, flags):
    disk.flush()
