"""Cuts the power to the disk of a real node, and checks that it loses no acknowledged write.

    sudo python3 src/tools/system-tests/power/cuts.py --sloop target/release/sloop --cuts 100

The file system is on a loop device, whose file nbdfuse connects to the disk in disk.py. There is only one node, so that
no replica hides a loss. `.ci/run stress` installs the tools.
"""

import argparse
import asyncio
import contextlib
import itertools
import os
import random
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "python/src"))

import launcher
import sloop
from namespaces import ip, run_in_private_namespaces

FILE_SYSTEMS = ["ext4", "xfs"]
BACKENDS = ["io_uring", "blocking"]
IMAGE_BYTES = 4 << 30
WRITERS = 16
# These keys and values add up to several memtables, and the largest values are stored in blob files.
KEYS_PER_WRITER = 128
VALUE_BYTES = [10, 300, 5_000, 30_000, 100_000]
TIMEOUT_SECONDS = 300
DIRECTORY_VARIABLE = "SLOOP_POWER_DIR"


class LostWrites(Exception):
    pass


async def until(description, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {description}"
        await asyncio.sleep(0.02)


class Machine:
    """A disk with a new file system, the node that runs on it, and what its clients know."""

    def __init__(self, options, directory, file_system, backend):
        self.binary, self.directory, self.backend = options.sloop, directory, backend
        self.random = random.Random(f"{options.seed} {file_system} {backend}")
        self.keys = [f"{kind}key{index}" for index in range(WRITERS * KEYS_PER_WRITER // 2) for kind in ["", "="]]
        # The results that a read of each key may have: the acknowledged one, then that of any write in flight.
        self.allowed = {key: [[]] for key in self.keys}
        self.acknowledged = self.torn = 0
        for name in ["fuse", "volume"]:
            (directory / name).mkdir(parents=True)
        with (directory / "image").open("wb") as image:
            image.truncate(IMAGE_BYTES)
        self.run(f"mkfs.{file_system}", "-q", "image")

    def run(self, *command):
        subprocess.run(command, cwd=self.directory, check=True)

    @contextlib.asynccontextmanager
    async def boot(self):
        """Mounts the file system and starts the node. The caller must cut the power."""
        for name in ["cut", "torn", "ignore-flushes", "nbdfuse.pid"]:
            (self.directory / name).unlink(missing_ok=True)
        plugin = [Path(__file__).resolve().with_name("disk.py"), "directory=.", f"seed={self.random.random()}"]
        command = ["nbdfuse", "--pidfile", "nbdfuse.pid", "fuse/disk", "--command", "nbdkit", "-s", "python", *plugin]
        with contextlib.ExitStack() as stack:
            log = stack.enter_context((self.directory / "disk.log").open("w"))
            stack.enter_context(subprocess.Popen(command, cwd=self.directory, stderr=log))
            await until("nbdfuse is ready", (self.directory / "nbdfuse.pid").exists)
            # The kernel releases the loop device in the background. nbdfuse exits after that.
            stack.callback(self.run, "umount", "--lazy", "fuse")
            self.run("mount", "-o", "loop", "fuse/disk", "volume")
            stack.callback(self.run, "umount", "volume")

            cores = self.random.choice([2, 3])
            options = ["--cores", cores, "--memory", f"{96 * cores}MiB", "--partitions", 64]
            options += ["--io-backend", self.backend]
            self.node = launcher.Node(self.binary, self.directory / "volume", "n1", "127.0.0.1", launcher.PORT, options)
            self.node.log = self.directory / "n1.log"
            self.node.start()
            stack.callback(self.node.kill)
            yield

    async def cut_power(self):
        (self.directory / "cut").touch()
        await until("the disk has lost power", (self.directory / "torn").exists)
        self.torn += int((self.directory / "torn").read_text())

    async def check(self):
        """Waits for the node to recover, and reads every key."""
        started_at = time.monotonic()
        self.node.wait_until_ready("--timeout", f"{TIMEOUT_SECONDS}s")
        self.startup_seconds = time.monotonic() - started_at
        assert self.node.metric(f'sloop_io_backend_info{{backend="{self.backend}"}}') == 1
        lost = []
        async with sloop.AsyncClient(timeout=60) as client:

            async def read(keys):
                for key in keys:
                    values = (await client.get(key)).values()
                    if values not in self.allowed[key]:
                        found, expected = ([value[:12] for value in each] for each in [values, self.allowed[key][0]])
                        lost.append(f"{key} has {found} instead of {expected}")
                    self.allowed[key] = [values]

            await asyncio.gather(*(read(self.keys[index::WRITERS]) for index in range(WRITERS)))
        if lost:
            raise LostWrites(f"{len(lost)} keys lack an acknowledged write: {', '.join(lost[:3])}")
        # The node would rebuild a corrupt tree, but a power cut must not corrupt one.
        assert self.node.metric("sloop_store_corrupt") == self.node.metric("sloop_store_rebuilds_total") == 0

    async def write(self, client, keys):
        """Overwrites and deletes these keys until a request fails."""
        while True:
            key = self.random.choice(keys)
            value = b"%11d " % self.acknowledged + self.random.randbytes(self.random.choice(VALUE_BYTES))
            values = [value] if self.random.random() < 0.9 else []
            self.allowed[key].append(values)
            try:
                await (client.put(key, value) if values else client.delete(key))
            except sloop.Error:
                if (self.directory / "cut").exists():
                    return
                raise
            self.allowed[key] = [values]
            self.acknowledged += 1

    async def cut_under_load(self, condition):
        """Writes until the condition holds and for a random number of writes more, and cuts the power meanwhile."""
        async with sloop.AsyncClient(timeout=60) as client, asyncio.TaskGroup() as group:
            writers = [group.create_task(self.write(client, self.keys[index::WRITERS])) for index in range(WRITERS)]
            await until("the node has written enough", condition)
            target = self.acknowledged + self.random.randrange(100, 2000)
            await until("the node has acknowledged more writes", lambda: self.acknowledged >= target)
            await self.cut_power()
            # Give the node a chance to acknowledge a write that has failed.
            await asyncio.wait(writers, timeout=0.2)
            for writer in writers:
                writer.cancel()

    def has_reused_segments(self):
        """Returns whether the node has flushed since it started, and has logged more than its segments can hold."""
        capacity = 0
        for segment in (self.directory / "volume/n1/wal").iterdir():
            with contextlib.suppress(FileNotFoundError):
                capacity += segment.stat().st_size
        written = self.node.metric("sloop_wal_written_bytes_total")
        return written > capacity and self.node.metric("sloop_flushes_total") > 0

    async def test(self, cuts):
        for number in range(cuts):
            async with self.boot():
                await self.check()
                await self.cut_under_load(self.has_reused_segments if number % 4 == 0 else lambda: True)
            if number % 4 == 1:
                # Another cut interrupts the recovery.
                async with self.boot():
                    await asyncio.sleep(self.random.uniform(0, self.startup_seconds))
                    await self.cut_power()

        async with self.boot():
            await self.check()
            print(f"  no loss in {self.acknowledged} acknowledged writes; torn disk writes: {self.torn}", flush=True)
            (self.directory / "ignore-flushes").touch()
            await self.cut_under_load(lambda: True)
        async with self.boot():
            try:
                await self.check()
            except LostWrites as error:
                print(f"  control, on a disk that ignores flushes: {error}", flush=True)
            else:
                raise AssertionError("the control lost nothing, so this test cannot detect a missing flush")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", default="target/release/sloop", help="the binary (target/release/sloop)")
    parser.add_argument("--cuts", type=int, default=8, help="cuts under load for each file system and backend (8)")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="seed of the writes and the cuts")
    parser.add_argument("--file-system", nargs="+", choices=FILE_SYSTEMS, default=FILE_SYSTEMS, help="(both)")
    parser.add_argument("--backend", nargs="+", choices=BACKENDS, default=BACKENDS, help="(both)")
    options = parser.parse_args()
    if directory := os.environ.get(DIRECTORY_VARIABLE):
        ip("link set lo up")
        for file_system, backend in itertools.product(options.file_system, options.backend):
            print(f"{options.cuts} cuts on {file_system} with the {backend} backend, seed {options.seed}", flush=True)
            path = Path(directory, f"{file_system}-{backend}")
            asyncio.run(Machine(options, path, file_system, backend).test(options.cuts))
            shutil.rmtree(path)
        return 0
    directory = tempfile.mkdtemp(prefix="sloop-power-")
    code = run_in_private_namespaces({DIRECTORY_VARIABLE: directory})
    if code == 0:
        shutil.rmtree(directory)
    else:
        print(f"the disk image and the logs: {directory}")
    return code


if __name__ == "__main__":
    sys.exit(main())
