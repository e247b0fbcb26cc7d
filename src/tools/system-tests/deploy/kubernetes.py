"""The part of Kubernetes that the manifests rely on: pods, volumes, probes, names, and a few kubectl commands.

Names are written to each pod's /etc/hosts. A Service with a cluster IP resolves to its ready pods instead.
"""

import argparse
import base64
import http.client
import os
import re
import shutil
import ssl
import threading
import time
from math import ceil
from pathlib import Path

import yaml
from containers import Spec, wait_until

# How long a headless Service's names stay missing or stale after a change.
DNS_DELAY_SECONDS = 1
RESTART_DELAY_SECONDS = 1
# Like the kubelet, probes do not verify certificates.
PROBE_TLS = ssl.create_default_context()
PROBE_TLS.check_hostname = False
PROBE_TLS.verify_mode = ssl.CERT_NONE


def quantity(text):
    number, unit = re.fullmatch(r"(\d+)(\D*)", str(text)).groups()
    return int(number) * {"m": 0.001, "": 1, "Mi": 1 << 20, "Gi": 1 << 30}[unit]


class Pod:
    """A pod with one container."""

    def __init__(self, cluster, name, template, claims=(), machine_labels=()):
        self.name = name
        self.template = template
        self.spec = template["spec"]
        self.labels = template["metadata"]["labels"] | dict(machine_labels)
        [self.definition] = self.spec["containers"]
        self.ready_since = None
        self.exited_at = None
        self.is_terminating = False

        image = cluster.machine.image
        security = self.spec["securityContext"]
        assert security["seccompProfile"] == {"type": "RuntimeDefault"}
        group = security.get("fsGroup")
        volumes = {claim: cluster.claim(f"{claim}-{name}", group) for claim in claims}
        volumes |= {volume["name"]: cluster.volume(name, volume, group) for volume in self.spec["volumes"]}
        default_args = [] if "command" in self.definition else image.args
        spec = Spec(
            hostname=name,
            command=self.definition.get("command", image.entrypoint) + self.definition.get("args", default_args),
            env=image.env | self.environment(),
            user=(security["runAsUser"], security["runAsGroup"]),
            groups=[group] if group else [],
            mounts=[
                (volumes[mount["name"]], mount["mountPath"], mount.get("readOnly", False))
                for mount in self.definition["volumeMounts"]
            ],
            memory_bytes=quantity(self.definition["resources"]["limits"]["memory"]),
            is_read_only=self.definition["securityContext"]["readOnlyRootFilesystem"],
        )
        self.container = cluster.machine.create(spec)

    def environment(self):
        env = {}
        for variable in self.definition["env"]:
            match variable:
                case {"value": text}:
                    value = re.sub(r"\$\((\w+)\)", lambda reference: env.get(reference[1], reference[0]), text)
                case {"valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}:
                    value = self.name
                case {"valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    value = self.labels.get(re.fullmatch(r"metadata\.labels\['(.*)'\]", path)[1], "")
                case {"valueFrom": {"resourceFieldRef": {"resource": "requests.cpu"}}}:
                    value = str(ceil(quantity(self.definition["resources"]["requests"]["cpu"])))
                case _:
                    raise AssertionError(f"unsupported variable: {variable}")
            env[variable["name"]] = value
        return env

    def passes(self, probe):
        if probe not in self.definition:
            return self.container.exit_code() is None
        request = self.definition[probe]["httpGet"]
        [port] = [port["containerPort"] for port in self.definition["ports"] if port["name"] == request["port"]]
        address, timeout = self.container.address, self.definition[probe]["timeoutSeconds"]
        if request.get("scheme") == "HTTPS":
            connection = http.client.HTTPSConnection(address, port, timeout=timeout, context=PROBE_TLS)
        else:
            connection = http.client.HTTPConnection(address, port, timeout=timeout)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except OSError, http.client.HTTPException:
            return False
        finally:
            connection.close()

    def is_ready(self, for_seconds=0):
        since = self.ready_since
        return not self.is_terminating and since is not None and time.monotonic() - since >= for_seconds

    def sync(self):
        """Does the kubelet's work: probes the container, and restarts it if it has exited."""
        now = time.monotonic()
        self.ready_since = (self.ready_since or now) if self.passes("readinessProbe") else None
        if self.container.exit_code() is None or self.is_terminating or self.spec.get("restartPolicy") == "Never":
            return
        self.exited_at = self.exited_at or now
        if now - self.exited_at >= RESTART_DELAY_SECONDS:
            self.exited_at = None
            self.container.start()


class Cluster:
    """A namespace with at most one StatefulSet."""

    def __init__(self, machine, zones):
        self.machine = machine
        # The zones in which the StatefulSet's pods run, in turn. Without any, pods get no topology labels.
        self.zones = zones
        self.objects = {}
        self.pods = {}
        # The names of pods that cannot be scheduled.
        self.pending = set()
        self.deleted_claims = set()
        # Versions of the names of headless Services, oldest first, with the times at which they become visible.
        self.dns = [(0, [])]
        self.lock = threading.RLock()
        self.is_closed = threading.Event()
        self.controller = threading.Thread(target=self.control)
        self.controller.start()

    def close(self):
        self.is_closed.set()
        self.controller.join()

    def control(self):
        while not self.is_closed.wait(0.1):
            with self.lock:
                for name in self.wanted_pods():
                    if name not in self.pods and name not in self.pending:
                        self.create_node(name)
                for pod in self.pods.values():
                    pod.sync()
                self.publish_names()

    def stateful_set(self):
        return self.objects["StatefulSet", "sloop"]["spec"]

    def wanted_pods(self):
        exists = ("StatefulSet", "sloop") in self.objects
        return [f"sloop-{i}" for i in range(self.stateful_set()["replicas"] if exists else 0)]

    def create_node(self, name):
        spec = self.stateful_set()
        assert spec["podManagementPolicy"] == "Parallel"
        labels = {}
        if self.zones:
            region, zone = self.zones[self.wanted_pods().index(name) % len(self.zones)].split("/")
            labels = {"topology.kubernetes.io/region": region, "topology.kubernetes.io/zone": zone}
        claims = [claim["metadata"]["name"] for claim in spec["volumeClaimTemplates"]]
        self.start_pod(Pod(self, name, spec["template"], claims, labels))

    def start_pod(self, pod):
        self.pods[pod.name] = pod
        self.publish_names()
        pod.container.start()

    def delete_pod(self, name, is_graceful=True):
        with self.lock:
            pod = self.pods[name]
            pod.is_terminating = True
            was_serving = name in self.wanted_pods() and pod.container.exit_code() is None
            self.publish_names()
        if is_graceful:
            code = pod.container.terminate(pod.spec["terminationGracePeriodSeconds"])
            assert code == 0 or not was_serving, f"after SIGTERM, {name} has the exit code {code}"
        with self.lock:
            pod.container.remove()
            del self.pods[name]
            self.release_claims()

    def publish_names(self):
        names, headless = [], []
        for (kind, name), service in self.objects.items():
            if kind != "Service":
                continue
            spec = service["spec"]
            for pod in self.pods.values():
                is_selected = spec["selector"].items() <= pod.labels.items()
                if not is_selected or not (pod.is_ready() or spec.get("publishNotReadyAddresses")):
                    continue
                assert {port["port"] for port in spec["ports"]} <= {p["containerPort"] for p in pod.definition["ports"]}
                if spec.get("clusterIP") != "None":
                    names += [(pod.container.address, name), (pod.container.address, f"{name}.default")]
                    continue
                headless.append((pod.container.address, name))
                if name == self.stateful_set()["serviceName"]:
                    headless.append((pod.container.address, f"{pod.name}.{name}"))
        now = time.monotonic()
        if headless != self.dns[-1][1]:
            self.dns.append((now + DNS_DELAY_SECONDS, headless))
        names += [version for visible_at, version in self.dns if visible_at <= now][-1]
        for pod in self.pods.values():
            pod.container.set_names(names)

    def claim(self, name, group):
        """Returns the directory of a persistent volume, which starts out like a new ext4 file system."""
        path = self.machine.directory / "claims" / name
        if not path.exists():
            path.mkdir(parents=True)
            (path / "lost+found").mkdir(mode=0o700)
            if group:
                for directory in (path, path / "lost+found"):
                    os.chown(directory, 0, group)
                    directory.chmod(directory.stat().st_mode | 0o2070)
        return path

    def release_claims(self):
        """Deletes the volumes of deleted claims that no pod uses."""
        used = {source.name for pod in self.pods.values() for source, _, _ in pod.container.spec.mounts}
        for name in self.deleted_claims - used:
            shutil.rmtree(self.machine.directory / "claims" / name)
        self.deleted_claims &= used

    def volume(self, pod, volume, group):
        match volume:
            case {"persistentVolumeClaim": {"claimName": name}}:
                assert ("PersistentVolumeClaim", name) in self.objects
                return self.claim(name, group)
            case {"secret": {"secretName": name, "defaultMode": mode}}:
                files = self.objects["Secret", name]["data"]
            case {"projected": {"sources": sources, "defaultMode": mode}}:
                files = {
                    item["path"]: self.objects["Secret", source["secret"]["name"]]["data"][item["key"]]
                    for source in sources
                    for item in source["secret"]["items"]
                }
            case _:
                raise AssertionError(f"unsupported volume: {volume}")
        path = self.machine.directory / "secrets" / pod / volume["name"]
        path.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            (path / name).write_bytes(base64.b64decode(content))
            (path / name).chmod(mode)
            os.chown(path / name, 0, group or 0)
        return path

    def wait_until_ready(self, name, for_seconds=0):
        wait_until(f"{name} is ready", lambda: name in self.pods and self.pods[name].is_ready(for_seconds))

    def roll_out(self):
        """Replaces outdated pods one at a time, and waits until all are ready."""
        spec = self.stateful_set()
        for name in reversed(self.wanted_pods()):
            if name in self.pods and self.pods[name].template != spec["template"]:
                self.delete_pod(name)
                self.wait_until_ready(name, spec["minReadySeconds"])
            self.wait_until_ready(name)

    def kubectl(self, words, directory):
        """Runs a kubectl command, and returns its exit code, standard output and standard error."""
        if words[0] == "exec":
            _, name, separator, *command = words
            assert separator == "--"
            result = self.pods[name].container.exec(*command)
            return result.returncode, result.stdout, result.stderr
        parser = argparse.ArgumentParser(allow_abbrev=False)
        parser.add_argument("words", nargs="+")
        parser.add_argument("--from-file", action="append")
        for option in ("--filename", "--replicas", "--from", "--for", "--timeout", "--wait"):
            parser.add_argument(option)
        options = vars(parser.parse_args(words))
        match options["words"]:
            case ["create", "secret", "generic", name]:
                pairs = [(source.split("=")[0], source.split("=")[-1]) for source in options["from_file"]]
                data = {key: base64.b64encode(Path(directory, path).read_bytes()) for key, path in pairs}
                with self.lock:
                    self.objects["Secret", name] = {"data": data}
            case ["apply"]:
                with self.lock:
                    for item in yaml.safe_load_all(Path(directory, options["filename"]).read_text()):
                        self.objects[item["kind"], item["metadata"]["name"]] = item
                        if item["kind"] == "Pod":
                            self.start_pod(Pod(self, item["metadata"]["name"], item))
            case ["rollout", "status", "statefulset", "sloop"]:
                self.roll_out()
            case ["scale", "statefulset", "sloop"]:
                before = self.wanted_pods()
                self.stateful_set()["replicas"] = int(options["replicas"])
                for name in before[len(self.wanted_pods()) :]:
                    self.delete_pod(name)
            case ["delete", "pod", name]:
                self.delete_pod(name)
            case ["delete", "pvc", name]:
                with self.lock:
                    self.deleted_claims.add(name)
                    self.release_claims()
            case ["create", "job", name]:
                job = self.objects["CronJob", options["from"].removeprefix("cronjob/")]["spec"]["jobTemplate"]
                with self.lock:
                    self.start_pod(Pod(self, name, job["spec"]["template"]))
            case ["wait", "job", name] if options["for"] == "condition=complete":
                container = self.pods[name].container
                wait_until(f"{name} has finished", lambda: container.exit_code() is not None)
                return container.exit_code(), "", container.log()
            case ["wait", "pod", name] if options["for"] == "condition=ready":
                self.wait_until_ready(name)
            case ["logs", name]:
                return 0, self.pods[name.removeprefix("job/")].container.log(), ""
            case _:
                raise AssertionError(f"unsupported command: kubectl {' '.join(words)}")
        return 0, "", ""
