"""Runs containers with runc on a bridge. The caller must have private network and mount namespaces."""

import contextlib
import itertools
import json
import os
import re
import shutil
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path

DOCS = Path(__file__).resolve().parents[4] / "docs"
TIMEOUT_SECONDS = 120
BRIDGE_ADDRESS = "198.18.0.254"
# The default seccomp profiles of Docker, containerd and CRI-O deny io_uring.
DEFAULT_SECCOMP = {
    "defaultAction": "SCMP_ACT_ALLOW",
    "syscalls": [{"names": ["io_uring_setup", "io_uring_enter", "io_uring_register"], "action": "SCMP_ACT_ERRNO"}],
}


def wait_until(what, condition):
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, f"timed out waiting until {what}"
        time.sleep(0.05)


def ip(*commands, namespace=None):
    options = ["-netns", namespace] if namespace else []
    subprocess.run(["ip", *options, "-batch", "-"], input="\n".join(commands), text=True, check=True)


class Image:
    """The settings of the last stage of the Containerfile."""

    def __init__(self):
        stage = (DOCS / "deploy/Containerfile").read_text().rpartition("\nFROM ")[2]
        instructions = dict(re.findall(r"^([A-Z]+) (.*)", stage, re.MULTILINE))
        self.entrypoint = json.loads(instructions["ENTRYPOINT"])
        self.args = json.loads(instructions["CMD"])
        self.env = {"PATH": "/usr/bin"} | dict(pair.split("=") for pair in instructions["ENV"].split())
        self.user = tuple(map(int, instructions["USER"].split(":")))
        self.binary = instructions["COPY"].split()[-1]


@dataclass
class Spec:
    """What to run in a container."""

    hostname: str
    command: list
    env: dict
    user: tuple
    memory_bytes: int
    groups: list = field(default_factory=list)
    # Tuples of the source, the destination, and whether the mount is read-only.
    mounts: list = field(default_factory=list)
    is_read_only: bool = True
    seccomp: dict = field(default_factory=DEFAULT_SECCOMP.copy)


class Machine:
    """A bridge and its containers. Their image consists of `sloop`, `ls`, `sleep` and the host's libraries."""

    def __init__(self, directory, sloop):
        self.directory = directory
        self.sloop = sloop
        self.image = Image()
        self.containers = []
        self.numbers = itertools.count()
        self.last_hosts = {}
        ip("link add bridge0 type bridge", f"address add {BRIDGE_ADDRESS}/24 dev bridge0", "link set bridge0 up")

    def create(self, spec):
        """Creates a container with a new address. That is often the previous address of another container."""
        taken = {container.host for container in self.containers if not container.is_removed}
        host = min(set(range(1, 254)) - taken - {self.last_hosts.get(spec.hostname)})
        self.last_hosts[spec.hostname] = host
        self.containers.append(Container(self, spec, next(self.numbers), host))
        return self.containers[-1]

    def close(self):
        for container in self.containers:
            container.remove()
        ip("link delete bridge0")


class Container:
    """A network namespace and a root file system, in which a process can be started repeatedly."""

    def __init__(self, machine, spec, number, host):
        self.spec = spec
        self.host = host
        self.address = f"198.18.0.{host}"
        self.id = f"{machine.directory.name}-{number}"
        self.link = f"veth{number}"
        self.bundle = machine.directory / f"{number}-{spec.hostname}"
        self.runc = ["runc", "--root", machine.directory / "runc"]
        self.process = None
        self.is_removed = False
        (self.bundle / "rootfs/etc").mkdir(parents=True)
        (self.bundle / "rootfs/etc/nsswitch.conf").write_text("hosts: files\n")
        (self.bundle / "rootfs/etc/host.conf").write_text("multi on\n")
        (self.bundle / "log").touch()
        (self.bundle / "config.json").write_text(json.dumps(self.config(machine)))
        self.set_names([])
        # The MAC address follows from the IP address, so that ARP caches stay valid when an address is reused.
        peer = f"name eth0 address 02:00:00:00:00:{host:02x} netns {self.id}"
        ip(f"netns add {self.id}", f"link add {self.link} up master bridge0 type veth peer {peer}")
        ip(f"address add {self.address}/24 dev eth0", "link set eth0 up", "link set lo up", namespace=self.id)

    def config(self, machine):
        spec = self.spec
        binds = [(path, path, True) for path in ("/lib", "/lib64", "/usr/lib", "/usr/lib64") if os.path.exists(path)]
        binds += [(shutil.which(tool), f"/usr/bin/{tool}", True) for tool in ("ls", "sleep")]
        binds += [(machine.sloop, machine.image.binary, True), *spec.mounts]
        mounts = [
            {"type": "proc", "source": "proc", "destination": "/proc"},
            {"type": "tmpfs", "source": "tmpfs", "destination": "/dev", "options": ["mode=755"]},
            {"type": "sysfs", "source": "sysfs", "destination": "/sys", "options": ["ro"]},
            {"type": "cgroup", "source": "cgroup", "destination": "/sys/fs/cgroup", "options": ["ro"]},
        ]
        for source, destination, is_read_only in binds:
            options = ["bind", "ro" if is_read_only else "rw"]
            mounts.append({"type": "bind", "source": str(source), "destination": destination, "options": options})
        namespaces = [{"type": kind} for kind in ("pid", "mount", "uts", "ipc", "cgroup")]
        return {
            "ociVersion": "1.0.2",
            "hostname": spec.hostname,
            "root": {"path": "rootfs", "readonly": spec.is_read_only},
            "mounts": mounts,
            "process": {
                "args": spec.command,
                "env": [f"{name}={value}" for name, value in spec.env.items()],
                "cwd": "/",
                "user": {"uid": spec.user[0], "gid": spec.user[1], "additionalGids": spec.groups},
                "capabilities": {},
                "noNewPrivileges": True,
            },
            "linux": {
                "namespaces": [*namespaces, {"type": "network", "path": f"/run/netns/{self.id}"}],
                "resources": {"memory": {"limit": spec.memory_bytes}},
                "seccomp": spec.seccomp,
            },
        }

    def set_names(self, names):
        """Sets what the container can resolve besides its own host name, as pairs of an address and a name."""
        lines = [("127.0.0.1", "localhost"), (self.address, self.spec.hostname), *names]
        etc = self.bundle / "rootfs/etc"
        (etc / "hosts.new").write_text("".join(f"{address} {name}\n" for address, name in lines))
        (etc / "hosts.new").rename(etc / "hosts")

    def start(self):
        """Starts the process, and returns once it is running or has already exited."""
        started = self.bundle / "pid"
        started.unlink(missing_ok=True)
        with open(self.bundle / "log", "a") as log:
            command = [*self.runc, "run", "--bundle", self.bundle, "--pid-file", started, self.id]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        wait_until(f"{self.spec.hostname} has started", lambda: started.exists() or self.exit_code() is not None)

    def exit_code(self):
        return self.process.poll()

    def log(self):
        return (self.bundle / "log").read_text()

    def exec(self, *command, stdin=""):
        command = [*self.runc, "exec", self.id, *command]
        return subprocess.run(command, input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS)

    def output(self, *command, stdin=""):
        """Returns the output of a command, which must succeed."""
        result = self.exec(*command, stdin=stdin)
        assert result.returncode == 0, f"{' '.join(command)} in {self.spec.hostname}: {result.stderr}"
        return result.stdout

    def terminate(self, grace_seconds):
        """Sends SIGTERM, which runc forwards, and returns the exit code, or None if the process does not exit."""
        self.process.terminate()
        with contextlib.suppress(subprocess.TimeoutExpired):
            return self.process.wait(grace_seconds)

    def remove(self):
        """Kills the process, and releases the address."""
        if self.is_removed:
            return
        if self.process:
            # This fails if the process has already exited.
            subprocess.run([*self.runc, "kill", self.id, "KILL"], stderr=subprocess.DEVNULL)
            self.process.wait()
        ip(f"link delete {self.link}", f"netns delete {self.id}")
        self.is_removed = True
