"""Runs the containers of the files in docs/deploy, and the commands of docs/operating/kubernetes.md.

    .ci/run setup
    sudo /var/tmp/sloop-pip-tools/bin/python src/tools/system-tests/deploy/deploy.py \\
        --sloop target/release/sloop compose restart

Containers run under runc with the command, environment, user, mounts and memory limit that the files give them, without
capabilities or io_uring. `kubernetes.py` stands in for the control plane and the kubelet. Everything happens in private
namespaces, which disappear with this process.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml
from containers import BRIDGE_ADDRESS, DOCS, TIMEOUT_SECONDS, Machine, Spec, wait_until
from kubernetes import Cluster, quantity

KEYS = 200
# A `kubectl` that has this process run the command. It inherits the socket as a file descriptor.
KUBECTL = """#!{python} -IS
import json, sys
with open({descriptor}, "wb", closefd=False) as requests:
    requests.write(json.dumps(sys.argv[1:]).encode() + b"\\n")
code, output, errors = json.loads(open({descriptor}, "rb").readline())
sys.stderr.write(errors)
sys.stdout.write(output)
sys.exit(code)
"""


class Operator:
    """Follows the guide, in a working directory with copies of the manifests."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.directory = cluster.machine.directory / "operator"
        shutil.copytree(DOCS / "deploy", self.directory)
        (self.directory / "bin").mkdir()
        (self.directory / "bin/sloop").symlink_to(cluster.machine.sloop)
        self.guide = (DOCS / "operating/kubernetes.md").read_text()

    def follow(self, heading, index=0, setup=""):
        """Runs a code block from a section of the guide, and returns its output."""
        section = self.guide.split(f"\n## {heading}\n")[1].split("\n## ")[0]
        return self.run(setup + re.findall(r"```sh\n(.*?)```", section, re.DOTALL)[index])

    def run(self, script):
        ours, theirs = socket.socketpair()
        kubectl = self.directory / "bin/kubectl"
        kubectl.write_text(KUBECTL.format(python=sys.executable, descriptor=theirs.fileno()))
        kubectl.chmod(0o755)
        with ours, theirs, tempfile.TemporaryFile("w+") as output:
            shell = subprocess.Popen(
                ["timeout", str(TIMEOUT_SECONDS * 2), "bash", "-euxc", script],
                cwd=self.directory,
                env={"PATH": f"{kubectl.parent}:{os.environ['PATH']}"},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                pass_fds=[theirs.fileno()],
            )
            theirs.close()
            for request in ours.makefile():
                ours.sendall(json.dumps(self.cluster.kubectl(json.loads(request), self.directory)).encode() + b"\n")
            code = shell.wait()
            output.seek(0)
            text = output.read()
        assert code == 0, f"the commands failed with exit code {code}:\n{text}"
        return text

    def start_cluster(self):
        self.follow("Start a cluster", 1)
        assert "\npears" in self.follow("Start a cluster", 2)
        write_keys(self.node(0))

    def restore(self):
        """Restores the backup that the guide's listing shows to have all keys."""
        [name] = re.findall(rf"/backups/(\S+) is complete: {KEYS + 1} keys", self.follow("Restore"))
        self.follow("Restore", 1, setup=f"backup={name}\n")

    def node(self, number):
        return self.cluster.pods[f"sloop-{number}"].container

    def wait_for_log(self, number, text):
        name = f"sloop-{number}"
        wait_until(f"{name} logs {text!r}", lambda: name in self.cluster.pods and text in self.node(number).log())


@contextlib.contextmanager
def kubernetes(machine, zones=()):
    with contextlib.closing(Cluster(machine, zones)) as cluster:
        yield cluster, Operator(cluster)


def write_keys(container):
    lines = [{"key": f"key:{i}", "siblings": [{"value": str(i)}]} for i in range(KEYS)]
    dump = [{"sloop": "dump", "format": 1}, *lines, {"keys": KEYS}]
    container.output("sloop", "load", stdin="".join(json.dumps(line) + "\n" for line in dump))


def check_keys(container):
    dump = [json.loads(line) for line in container.output("sloop", "dump", "--prefix", "key:").splitlines()]
    values = {line["key"]: [sibling["value"] for sibling in line["siblings"]] for line in dump[1:-1]}
    assert values == {f"key:{i}": [str(i)] for i in range(KEYS)}, values


def status(container):
    """Waits until all members are ready, and returns the cluster's status."""
    container.output("sloop", "wait", "--for", "ready", "--timeout", "1m")
    return json.loads(container.output("sloop", "cluster", "status", "--json"))


def members(container, field):
    return {node["name"]: node[field] for node in status(container)["nodes"] if node["state"] == "member"}


def check_resources(container):
    """Checks that a node has adapted to its container's limits and seccomp profile."""
    assert "backend=blocking" in container.log()
    config = container.output("sloop", "config", "show")
    assert re.search(r"^cores = 1\b", config, re.MULTILINE) and 'memory = "512MiB"' in config, config


def compose(machine):
    """The services form a cluster, and form it again from their volumes when they get new addresses."""
    image = machine.image
    services = yaml.safe_load((DOCS / "deploy/compose.yaml").read_text())["services"]

    def up():
        containers = {}
        for name, service in services.items():
            volume, destination = service["volumes"][0].split(":")
            # Docker initialises a new volume from the image's directory.
            (machine.directory / volume).mkdir(mode=0o700, exist_ok=True)
            os.chown(machine.directory / volume, *image.user)
            containers[name] = machine.create(
                Spec(
                    hostname=service["hostname"],
                    command=image.entrypoint + service.get("command", image.args),
                    env=image.env | service["environment"],
                    user=image.user,
                    mounts=[(machine.directory / volume, destination, False)],
                    memory_bytes=quantity(service["mem_limit"].replace("g", "Gi")),
                    is_read_only=service["read_only"],
                )
            )
        for container in containers.values():
            container.set_names([(other.address, name) for name, other in containers.items()])
            container.start()
        for name, container in containers.items():
            _, *check = services[name]["healthcheck"]["test"]
            wait_until(f"{name} is healthy", lambda: container.exec(*check).returncode == 0)
        return list(containers.values())

    first = up()
    check_resources(first[0])
    write_keys(first[0])
    assert len(members(first[1], "name")) == 3
    for container in first:
        container.remove()
    check_keys(up()[2])


def seccomp(machine):
    """The profile for io_uring lets a node query a name server."""
    image = machine.image
    env = image.env | {"SLOOP_ADVERTISE": "n1.example:7600", "SLOOP_INSECURE": "true"}
    profile = json.loads((DOCS / "deploy/seccomp.json").read_text())
    command = image.entrypoint + image.args
    container = machine.create(Spec("n1", command, env, image.user, memory_bytes=1 << 30, seccomp=profile))
    (container.bundle / "rootfs/etc/nsswitch.conf").write_text("hosts: dns\n")
    (container.bundle / "rootfs/etc/resolv.conf").write_text(f"nameserver {BRIDGE_ADDRESS}\n")
    with socket.socket(type=socket.SOCK_DGRAM) as name_server:
        name_server.bind((BRIDGE_ADDRESS, 53))
        name_server.settimeout(TIMEOUT_SECONDS)
        container.start()
        assert b"\x02n1\x07example" in name_server.recv(512)


def restart(machine):
    """A cluster starts only with all pods, survives a crash of all of them, and can be backed up and restored."""
    with kubernetes(machine, zones=["eu/a", "eu/b", "eu/c"]) as (cluster, operator):
        cluster.pending.add("sloop-2")
        operator.follow("Start a cluster", 1)
        operator.run("kubectl apply --filename kubernetes.yaml")
        operator.wait_for_log(0, "waiting for sloop-2")
        assert cluster.pods["sloop-0"].passes("livenessProbe") and not cluster.pods["sloop-0"].passes("readinessProbe")
        cluster.pending.clear()
        assert "\npears" in operator.follow("Start a cluster", 2)
        check_resources(operator.node(0))
        assert members(operator.node(0), "zone") == {"sloop-0": "eu/a", "sloop-1": "eu/b", "sloop-2": "eu/c"}
        write_keys(operator.node(0))
        before = members(operator.node(0), "address")

        with cluster.lock:
            for name in cluster.wanted_pods():
                cluster.delete_pod(name, is_graceful=False)
        cluster.roll_out()
        after = members(operator.node(0), "address")
        assert all(after[name] != before[name] for name in before) and set(after.values()) & set(before.values())
        check_keys(operator.node(1))

        assert f"is complete: {KEYS + 1} keys" in operator.follow("Back up")
        operator.node(0).output("sloop", "del", "--prefix", "key:", "--yes")
        operator.restore()
        check_keys(operator.node(2))


def upgrade(machine):
    """No request fails during a rollout, and zones that were set by hand survive it."""
    with kubernetes(machine) as (cluster, operator):
        operator.start_cluster()
        assert set(members(operator.node(0), "zone").values()) == {""}
        operator.follow("Zones")
        operator.run("kubectl apply --filename kubernetes-restore.yaml")
        client = cluster.pods["sloop-restore"].container
        token = (operator.directory / "shop_token").read_text().strip()
        old = [operator.node(number) for number in range(3)]
        is_done = threading.Event()

        def shop():
            count = 0
            while not is_done.wait(0.05):
                count += 1
                options = ["--addr", "sloop.default:7600", "--token", token]
                client.output("sloop", "put", "cart:1", str(count), *options)
                assert client.output("sloop", "get", "cart:1", *options).strip() == str(count)
            return count

        with ThreadPoolExecutor() as pool:
            requests = pool.submit(shop)
            try:
                operator.run("sed -i 's/image: .*/image: new/' kubernetes.yaml")
                operator.follow("Upgrade")
            finally:
                is_done.set()
            assert requests.result() > 0
        assert all(container.is_removed for container in old)
        assert members(operator.node(0), "zone") == {"sloop-0": "eu/a", "sloop-1": "eu/b", "sloop-2": "eu/c"}
        assert json.loads(operator.node(0).output("sloop", "cluster", "plan", "--json"))["staged"] == []
        check_keys(client)


def scale(machine):
    """A fourth node can be added and decommissioned, twice."""
    with kubernetes(machine) as (_, operator):
        operator.start_cluster()
        for _ in range(2):
            operator.follow("Scale up")
            wait_until("sloop-3 reports its keys", lambda: members(operator.node(0), "keys")["sloop-3"])
            operator.follow("Scale down")
            assert list(members(operator.node(0), "name")) == ["sloop-0", "sloop-1", "sloop-2"]
            check_keys(operator.node(0))


def lost_volume(machine):
    """The node that bootstrapped the cluster does not do so again on an empty volume, and can be replaced."""
    with kubernetes(machine) as (cluster, operator):
        operator.start_cluster()
        identity = status(operator.node(0))["cluster"]
        with cluster.lock:
            cluster.pending = {"sloop-1", "sloop-2"}
            for name in cluster.wanted_pods():
                cluster.delete_pod(name, is_graceful=False)
            cluster.kubectl(["delete", "pvc", "data-sloop-0"], operator.directory)
        operator.wait_for_log(0, "sloop-1.sloop-peers:7600 (failed to lookup")
        cluster.pending.clear()
        operator.wait_for_log(0, "sloop cluster replace sloop-0")
        assert "is ready" not in operator.node(0).log()

        cluster.wait_until_ready("sloop-1")
        operator.follow("Lost volume")
        assert status(operator.node(0))["cluster"] == identity
        wait_until("sloop-0 has all keys", lambda: members(operator.node(0), "keys")["sloop-0"] == KEYS + 1)


def lost_cluster(machine):
    """After all data volumes are lost, the pods form a new cluster, into which the backup can be restored."""
    with kubernetes(machine) as (cluster, operator):
        operator.start_cluster()
        identity = status(operator.node(0))["cluster"]
        operator.follow("Back up")
        with cluster.lock:
            for name in cluster.wanted_pods():
                cluster.delete_pod(name, is_graceful=False)
                cluster.kubectl(["delete", "pvc", f"data-{name}"], operator.directory)
        cluster.roll_out()
        assert status(operator.node(0))["cluster"] != identity
        operator.restore()
        check_keys(operator.node(0))


SCENARIOS = {run.__name__: run for run in (compose, seccomp, restart, upgrade, scale, lost_volume, lost_cluster)}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sloop", type=Path, required=True, help="the binary to test")
    parser.add_argument("scenarios", nargs="+", choices=SCENARIOS)
    options = parser.parse_args()
    if os.geteuid() != 0 or not shutil.which("runc"):
        parser.error("this test needs root and runc")
    if os.getpid() != 1:
        namespaces = ["--net", "--mount", "--pid", "--mount-proc", "--kill-child"]
        os.execvp("unshare", ["unshare", *namespaces, sys.executable, "-B", *sys.argv])
    subprocess.run(["mount", "--types", "tmpfs", "tmpfs", "/run"], check=True)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    os.umask(0o022)

    for name in options.scenarios:
        started = time.monotonic()
        with tempfile.TemporaryDirectory(prefix="sloop-deploy-") as directory:
            with contextlib.closing(Machine(Path(directory), options.sloop.resolve(strict=True))) as machine:
                try:
                    SCENARIOS[name](machine)
                except Exception:
                    for container in machine.containers:
                        print(f"--- {container.spec.hostname} at {container.address}\n{container.log()}")
                    raise
        print(f"{name}: passed in {time.monotonic() - started:.0f} s", flush=True)


if __name__ == "__main__":
    main()
