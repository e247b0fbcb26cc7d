"""Runs the arm64 binary on Debian's kernel under qemu, with the clients on the host.

    sudo python3 src/tools/system-tests/arm64.py target/aarch64-unknown-linux-gnu/debug/sloop

`.ci/run arm64` installs the tools and builds the binary. Emulation is unlikely to expose weak memory ordering.
"""

import argparse
import contextlib
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(SOURCES / "python/src"))

import launcher  # noqa: E402
import sloop  # noqa: E402

RELEASES = sorted(path.parent for path in SOURCES.glob("cli/tests/releases/*/cluster.tar.gz"))
# The C library that the binary was linked against.
LIBRARIES = Path("/usr/aarch64-linux-gnu/lib")
GUEST_IP = "10.0.2.15"
# The first port, the number of cores and the I/O backend of each node. The host forwards the same ports.
NODES = [(23600, 2, "io_uring"), (23610, 1, "io_uring"), (23620, 1, "blocking")]
RAW_VALUE = {"Accept": "application/octet-stream"}
INIT = f"""#!/bin/busybox sh
set -e
/bin/busybox --install -s /bin
mkdir -p /proc /sys /dev /data
mount -t proc proc /proc
mount -t sysfs sysfs /sys
mount -t devtmpfs devtmpfs /dev
for module in /modules/*; do insmod $module; done
mount -t ext4 /dev/vda /data
ip link set lo up
ip link set eth0 up
ip address add {GUEST_IP}/24 dev eth0
ulimit -n 65536
stty -echo
echo status=0
set +e
while read -r command; do eval "$command"; echo status=$?; done
"""


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def build_guest(binary, directory):
    """Creates the files `kernel`, `initrd` and `disk`. The disk has the data directories of each release."""
    debian, root, data = directory / "debian", directory / "root", directory / "data"
    packages = "--include=linux-image-cloud-arm64,busybox-static"
    output("mmdebstrap", "--quiet", "--variant=extract", "--architectures=arm64", packages, "bookworm", debian)
    [kernel] = debian.glob("boot/vmlinuz-*")
    version = kernel.name.removeprefix("vmlinuz-")
    kernel.rename(directory / "kernel")

    for name in ["bin", "lib", "modules"]:
        (root / name).mkdir(parents=True)
    shutil.copy(debian / "bin/busybox", root / "bin")
    shutil.copy(binary, root / "bin/sloop")
    for name in ["ld-linux-aarch64.so.1", "libc.so.6", "libm.so.6", "libgcc_s.so.1"]:
        shutil.copy(LIBRARIES / name, root / "lib")
    output("depmod", "--basedir", debian, version)
    modules = ["virtio_mmio", "virtio_blk", "virtio_net", "ext4"]
    steps = output("modprobe", "--dirname", debian, "--set-version", version, "--show-depends", "--all", *modules)
    paths = dict.fromkeys(step.split()[1] for step in steps.splitlines() if step.startswith("insmod"))
    for index, path in enumerate(paths):
        shutil.copy(path, root / f"modules/{index:02}.ko")
    (root / "init").write_text(INIT)
    (root / "init").chmod(0o755)
    files = output("find", ".", cwd=root)
    output("cpio", "--quiet", "--create", "--format=newc", "-O", directory / "initrd", input=files, cwd=root)

    for release in RELEASES:
        (data / release.name).mkdir(parents=True)
        output("tar", "-xf", release / "cluster.tar.gz", cwd=data / release.name)
    output("mkfs.ext4", "-q", "-d", data, directory / "disk", "8G")


class Guest:
    """The virtual machine, which runs the commands that it reads from its console."""

    def __init__(self, directory):
        ports = [first + offset for first, _, _ in NODES for offset in range(3)]
        forwards = ",".join(f"hostfwd=tcp:127.0.0.1:{port}-:{port}" for port in ports)
        command = f"""setpriv --pdeathsig TERM timeout 30m qemu-system-aarch64 -M virt -cpu cortex-a72 -smp 2 -m 2048
            -nodefaults -display none -no-reboot -serial stdio
            -kernel kernel -initrd initrd -append 'console=ttyAMA0 quiet panic=-1'
            -drive file=disk,format=raw,if=none,id=disk,cache=unsafe -device virtio-blk-device,drive=disk
            -netdev user,id=net,restrict=on,{forwards} -device virtio-net-device,netdev=net"""
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
        self.process = subprocess.Popen(shlex.split(command), cwd=directory, text=True, bufsize=1, **pipes)
        self.read_result("booting")

    def run(self, command):
        """Runs a shell command, which must succeed, and returns its output."""
        print(command, file=self.process.stdin)
        return self.read_result(command)

    def read_result(self, action):
        text = ""
        while (line := self.process.stdout.readline()) and not line.startswith("status="):
            text += line
        assert line.strip() == "status=0", f"{action} failed:\n{text}"
        return text.strip()

    def close(self):
        self.process.terminate()
        self.process.wait()


class Node(launcher.Node):
    """A node in the guest."""

    def __init__(self, guest, directory, name, port, cores, backend):
        options = ["--cores", cores, "--memory", "256MiB", "--partitions", 16, "--io-backend", backend, "--insecure"]
        options += ["--cluster-secret", "open-sesame-for-all-nodes"]
        super().__init__("sloop", directory, name, GUEST_IP, port, options)
        self.guest, self.backend = guest, backend
        self.client_ip = "127.0.0.1"

    def spawn(self, command):
        start = f"(cd {self.directory} && exec {shlex.join(command)}) </dev/null >>{self.log} 2>&1 &"
        return self.guest.run(f"mkdir -p {self.directory}; {start} echo $!")

    def kill(self):
        self.guest.run(f"kill -9 {self.process}; wait {self.process}; [ $? = 137 ]")

    def wait_until_ready(self):
        for condition in ["ready", "no-transfers", "converged"]:
            self.guest.run(f"sloop wait --for {condition} --http {self.ip}:{self.port + 1} --timeout 5m")
        assert self.metric(f'sloop_io_backend_info{{backend="{self.backend}"}}') == 1

    def client(self):
        return sloop.Client(f"{self.client_ip}:{self.port}", routing=False, timeout=60)

    def redis(self, command):
        return output("redis-cli", "-h", self.client_ip, "-p", str(self.port + 2), *command.split()).split()


def start(nodes):
    for node in nodes:
        node.start()
    for node in nodes:
        node.wait_until_ready()


@contextlib.contextmanager
def cluster(guest, directory):
    nodes = [Node(guest, directory, f"n{index}", *settings) for index, settings in enumerate(NODES)]
    for node in nodes:
        node.peers = nodes
    try:
        start(nodes)
        yield nodes
    except Exception:
        print(guest.run(f"tail -n 40 {directory}/*.log"))
        raise
    for node in nodes:
        node.kill()


def test_new_cluster(guest):
    with cluster(guest, "/data/new") as nodes:
        print("formed a cluster with the backends", ", ".join(node.backend for node in nodes), flush=True)
        for node in nodes:
            with node.client() as client:
                for kind in ["", "="]:
                    client.put(f"{kind}binary-{node.name}", node.name)
                    node.request("PUT", f"/kv/{kind}http-{node.name}", node.name)
            assert node.redis(f"SET redis-{node.name} {node.name}") == ["OK"]
        check_new_keys(nodes)
        print("served the binary protocol, HTTP and Redis on each node", flush=True)

        for node in nodes:
            node.kill()
        start(nodes)
        check_new_keys(nodes)
        print("recovered from kill -9 of all nodes", flush=True)


def check_new_keys(nodes):
    """Reads what was written through each node through another one."""
    for index, node in enumerate(nodes):
        name = nodes[index - 1].name
        with node.client() as client:
            for kind in ["", "="]:
                assert client.get(f"{kind}http-{name}").values() == [name.encode()]
                assert node.request("GET", f"/kv/{kind}binary-{name}", headers=RAW_VALUE) == name
        assert node.redis(f"GET redis-{name}") == [name]


def test_release(guest, release):
    expected = json.loads((release / "expected.json").read_text())
    for index in range(len(NODES)):
        guest.run(f"sloop migrate --data-dir /data/{release.name}/n{index}")
    with cluster(guest, f"/data/{release.name}") as nodes:
        for node in nodes:
            with node.client() as client:
                for key, recorded in expected["keys"].items():
                    entry = client.get(key)
                    values = [value.encode() * recorded.get("repeat", 1) for value in recorded["values"]]
                    assert sorted(entry.values()) == values, key
                    assert entry.revision == recorded.get("revision", 0), key
                    expires_at = recorded.get("expiresAtMillis") or recorded.get("fieldsExpireAtMillis", 0)
                    assert round((entry.expires_at or 0) * 1000) == expires_at, key
            for command, reply in expected["redis"].items():
                assert node.redis(command) == reply.strip("[]").split(), command
            assert node.metric("sloop_store_corrupt") == node.metric("sloop_store_rebuilds_total") == 0
    print(f"read the {len(expected['keys']) + len(expected['redis'])} keys that {release.name} wrote on x86-64")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("binary", help="the sloop binary for arm64")
    options = parser.parse_args()
    assert RELEASES, "no release has recorded its data"
    with tempfile.TemporaryDirectory(prefix="sloop-arm64-") as directory:
        build_guest(options.binary, Path(directory))
        with contextlib.closing(Guest(directory)) as guest:
            print(guest.run("uname -srm && sloop --version"), flush=True)
            test_new_cluster(guest)
            for release in RELEASES:
                test_release(guest, release)


if __name__ == "__main__":
    main()
