"""A stand-in for the kubelet, the controllers and the DNS of Kubernetes, which runs what the chart renders.

Every pod gets a network namespace and a new address. Nothing happens between calls: `tick` restarts containers, probes
them and publishes names. Absent on purpose: scheduling, admission, resources, NetworkPolicy, and `minReadySeconds`, so
that an update relies on readiness alone. Running pods keep their files, like those whose kubelet has yet to see a
changed Secret. test_control_plane.py has the real controllers.
"""

import os
import re
import shutil
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path

from support.chart import Object
from support.containers import Container, Mount, PodmanRuntime, ProcessRuntime
from support.network import Host, Network
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import call


@dataclass
class Pod:
    name: str
    owner: Object
    template: Object
    labels: dict[str, str]
    host: Host
    container: Container
    process: Process
    ready: bool = False
    restarts: int = 0

    @property
    def spec(self) -> Object:
        (container,) = self.template["spec"]["containers"]
        return container


class Kubelet:
    def __init__(
        self, network: Network, processes: Processes, directory: Path, runtime: ProcessRuntime | PodmanRuntime
    ) -> None:
        self.network = network
        self.pods: dict[str, Pod] = {}
        self._processes = processes
        self._directory = directory
        self._runtime = runtime
        self._objects: dict[tuple[str, str], Object] = {}
        self._hosts_file = directory / "hosts"
        self._hosts_file.touch()
        self._has_dns = True

    def add_secret(self, name: str, data: Mapping[str, str]) -> None:
        self._objects["Secret", name] = {"kind": "Secret", "data": dict(data)}

    def add_config_map(self, name: str, data: Mapping[str, str]) -> None:
        self._objects["ConfigMap", name] = {"kind": "ConfigMap", "data": dict(data)}

    def apply(self, objects: list[Object]) -> None:
        """Stores the objects, and starts missing pods. Running pods keep their template until `roll`."""
        self._objects |= {(each["kind"], each["metadata"]["name"]): each for each in objects}
        for owner in objects:
            for name, labels in _pods_of(owner):
                if name not in self.pods:
                    self._create(name, owner, owner["spec"]["template"], labels)
                    if owner["kind"] == "StatefulSet" and owner["spec"].get("podManagementPolicy") != "Parallel":
                        self.wait_until_ready()

    def outdated(self) -> list[str]:
        """The pods whose template has changed, in the order of an update."""
        return [
            name for name, pod in reversed(self.pods.items()) if self._owner(pod)["spec"]["template"] != pod.template
        ]

    def roll(self) -> None:
        """Replaces outdated pods. Like the controller under `Parallel`, it waits only for the pod that it replaced."""
        for name in self.outdated():
            self.replace(name)
            self.wait(f"{name} to be ready", lambda name=name: self.pods[name].ready)

    def replace(self, name: str, lose_volume: bool = False) -> None:
        pod = self.delete(name, lose_volume)
        owner = self._owner(pod)
        self._create(name, owner, owner["spec"]["template"], dict(_pods_of(owner))[name])

    def delete(self, name: str, lose_volume: bool = False) -> Pod:
        """Ends a pod in order, or kills it if its volume is lost. No controller creates it again before `apply`."""
        pod = self.pods[name]
        pod.ready = False
        if lose_volume:
            pod.process.kill()
            if pod.owner["kind"] == "StatefulSet":
                shutil.rmtree(self.claim(f"data-{name}"))
        else:
            time.sleep(pod.spec.get("lifecycle", {}).get("preStop", {}).get("sleep", {}).get("seconds", 0))
            assert pod.process.stop(pod.template["spec"]["terminationGracePeriodSeconds"]) == 0, pod.process.log()
        del self.pods[name]
        self.network.remove_host(pod.host)
        self._publish_names()
        return pod

    def run_job(self, name: str, owner: Object, template: Object) -> Process:
        """Runs a pod once, to its end."""
        self._create(name, owner, template, {})
        pod = self.pods.pop(name)
        self.wait(f"the end of {name}", lambda: not pod.process.running)
        self.network.remove_host(pod.host)
        return pod.process

    def execute(
        self, name: str, *command: str, check: bool = True, stdin: str = ""
    ) -> subprocess.CompletedProcess[str]:
        """As `kubectl exec`."""
        pod = self.pods[name]
        return run(self._runtime.execute(pod.container, pod.process.child.pid, list(command)), check=check, stdin=stdin)

    def claim(self, name: str) -> Path:
        """The directory of a PersistentVolumeClaim."""
        return self._directory / "claims" / name

    def set_dns(self, available: bool) -> None:
        self._has_dns = available
        self._publish_names()

    def wait_until_ready(self) -> None:
        self.wait("all pods to be ready", lambda: all(pod.ready for pod in self.pods.values()))

    def wait(self, what: str, probe: Callable[[], object]) -> None:
        wait_until(what, lambda: self.tick() or probe())

    def tick(self) -> None:
        for pod in self.pods.values():
            if not pod.process.running:
                assert pod.restarts < 3, f"{pod.name} is in a crash loop:\n{pod.process.log()}"
                pod.restarts += 1
                pod.process = self._processes.start(pod.name, self._runtime.start(pod.container))
            pod.ready = self.probe(pod, "readinessProbe") == 200
            assert self.probe(pod, "livenessProbe") in (200, None), f"{pod.name} fails its liveness probe"
        self._publish_names()

    def probe(self, pod: Pod, kind: str) -> int | None:
        """The status of the response, if there is one."""
        request = pod.spec[kind]["httpGet"]
        (port,) = (port["containerPort"] for port in pod.spec["ports"] if port["name"] == request["port"])
        url = f"http://{pod.host.address}:{port}{request['path']}"
        try:
            with self.network.hub.entered():
                return call("GET", url, seconds=pod.spec[kind]["timeoutSeconds"]).status
        except OSError:
            return None

    def _owner(self, pod: Pod) -> Object:
        return self._objects[pod.owner["kind"], pod.owner["metadata"]["name"]]

    def _create(self, name: str, owner: Object, template: Object, added_labels: dict[str, str]) -> None:
        labels = template["metadata"]["labels"] | added_labels
        (spec,) = template["spec"]["containers"]
        identity, limits = template["spec"]["securityContext"], spec["securityContext"]
        sources = {volume["name"]: volume for volume in template["spec"]["volumes"]}
        for claim in owner["spec"].get("volumeClaimTemplates", []):
            volume = claim["metadata"]["name"]
            sources[volume] = {"persistentVolumeClaim": {"claimName": f"{volume}-{name}"}}
        host = self.network.add_host()
        mounts = [Mount(self._hosts_file, "/etc/hosts", True)]
        for mount in spec["volumeMounts"]:
            source = self._volume(f"{host.namespace}-{mount['name']}", sources[mount["name"]], identity.get("fsGroup"))
            mounts.append(Mount(source, mount["mountPath"], mount.get("readOnly", False)))
        env = _environment(spec, labels)
        container = Container(
            name=host.namespace,
            host=host,
            args=[_expand(argument, env) for argument in spec["args"]],
            env=env,
            mounts=mounts,
            user=identity["runAsUser"],
            group=identity["runAsGroup"],
            fs_group=identity.get("fsGroup"),
            read_only_root=limits["readOnlyRootFilesystem"],
            drops_capabilities=limits["capabilities"] == {"drop": ["ALL"]},
            no_new_privileges=not limits["allowPrivilegeEscalation"],
        )
        process = self._processes.start(name, self._runtime.start(container))
        self.pods[name] = Pod(name, owner, template, labels, host, container, process)
        self._publish_names()

    def _volume(self, name: str, source: Object, fs_group: int | None) -> Path:
        """A directory that belongs to root and `fs_group`. Its files are links, as in Kubernetes."""
        if "persistentVolumeClaim" in source:
            path = self.claim(source["persistentVolumeClaim"]["claimName"])
            (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
            os.chown(path, 0, fs_group or 0)
            path.chmod(0o2775)
            return path
        volume = source.get("projected") or source.get("secret") or source["configMap"]
        path = self._directory / "volumes" / name
        (path / "..data").mkdir(parents=True)
        for part in volume.get("sources", [source]):
            kind, reference = ("Secret", part["secret"]) if "secret" in part else ("ConfigMap", part["configMap"])
            data: dict[str, str] = self._objects[kind, reference.get("secretName") or reference["name"]]["data"]
            for item in reference.get("items") or [{"key": key, "path": key} for key in data]:
                file = path / "..data" / item["path"]
                file.write_text(data[item["key"]])
                file.chmod(volume.get("defaultMode", 0o644))
                os.chown(file, 0, fs_group or 0)
                (path / item["path"]).symlink_to(f"..data/{item['path']}")
        return path

    def _publish_names(self) -> None:
        lines = ["127.0.0.1 localhost"]
        for service in (each for each in self._objects.values() if each["kind"] == "Service" and self._has_dns):
            name, spec = service["metadata"]["name"], service["spec"]
            domain = f"{name}.{service['metadata']['namespace']}.svc"
            for pod in self.pods.values():
                is_published = pod.ready or spec.get("publishNotReadyAddresses", False)
                if is_published and spec["selector"].items() <= pod.labels.items():
                    has_name = spec.get("clusterIP") == "None" and pod.owner["spec"].get("serviceName") == name
                    lines.append(f"{pod.host.address} {domain}" + f" {pod.name}.{domain}" * has_name)
        # Containers have the file mounted, so it cannot be replaced. Its length is fixed, so that it is never empty.
        with self._hosts_file.open("r+") as file:
            file.write("\n".join(lines).ljust(4095, "\n") + "\n")


def _pods_of(owner: Object) -> Iterator[tuple[str, dict[str, str]]]:
    """The names of an object's pods, with the labels that its controller adds."""
    if owner["kind"] in ("StatefulSet", "Deployment"):
        first = owner["spec"].get("ordinals", {}).get("start", 0)
        for index in range(first, first + owner["spec"]["replicas"]):
            labels = {"apps.kubernetes.io/pod-index": str(index)} if owner["kind"] == "StatefulSet" else {}
            yield f"{owner['metadata']['name']}-{index}", labels


def _environment(container: Object, labels: dict[str, str]) -> dict[str, str]:
    fields = {f"metadata.labels['{name}']": value for name, value in labels.items()}
    env: dict[str, str] = {}
    for variable in container.get("env", []):
        if "valueFrom" in variable:
            env[variable["name"]] = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
        else:
            env[variable["name"]] = _expand(variable["value"], env)
    return env


def _expand(text: str, env: dict[str, str]) -> str:
    return re.sub(r"\$\((\w+)\)", lambda found: env.get(found[1], found[0]), text)
