"""What the real controllers of Kubernetes do with the chart: updates, restarts and scheduling."""

import itertools
import json
import re
import secrets
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from support import REPOSITORY
from support.chart import CHART, Object, merged, render
from support.control_plane import ControlPlane
from support.needs import need_program
from support.processes import Processes, run
from support.scripted_kubelet import ScriptedKubelet
from support.waiting import wait_until

pytestmark = pytest.mark.soak

#: The chart of this commit has no admission policy for updates.
UNGUARDED = "8c27d07a"
VALUES: Object = {
    "image": {"repository": "holdfast", "tag": "1"},
    "cluster": {"id": "payments"},
    "region": "eu",
    "tls": {"secretName": "holdfast-tls"},
}
PODS = ["holdfast-1", "holdfast-2", "holdfast-3"]
ONE_AT_A_TIME: list[tuple[str, list[str]]] = [(name, []) for name in reversed(PODS)]


def image(tag: str) -> Object:
    return {"image": {"tag": tag}}


class Namespace:
    """An operator of the releases in one namespace, which has machines in three zones to itself."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.name = f"test-{secrets.token_hex(3)}"
        self.kubelet = ScriptedKubelet(plane, self.name)
        self._values = merged(VALUES, {"storage": {"className": self.name}})
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        plane.api("POST", "/api/v1/namespaces", {"metadata": {"name": self.name, "labels": labels}})
        storage = {"provisioner": "kubernetes.io/no-provisioner", "volumeBindingMode": "WaitForFirstConsumer"}
        plane.api("POST", "/apis/storage.k8s.io/v1/storageclasses", {"metadata": {"name": self.name}, **storage})
        for zone in "abc":
            self.kubelet.add_zone(zone)

    def helm(
        self, values: Object, *flags: str, release: str = "holdfast", chart: Path = CHART, check: bool = True
    ) -> subprocess.CompletedProcess[str]:
        command = ["helm", "upgrade", "--install", release, chart, f"--namespace={self.name}", "--values=-", *flags]
        return self.plane.run(*command, stdin=json.dumps(merged(self._values, values)), check=check)

    def sync(self, values: Object, chart: Path = CHART) -> None:
        """As Argo CD: renders without `lookup`, and applies wave by wave, with its pause of 2 s between them."""
        objects = render(self._values, values, namespace=self.name, chart=chart)
        for number, manifests in itertools.groupby(sorted(objects, key=wave), wave):
            time.sleep(2 if number > min(map(wave, objects)) else 0)
            for each in manifests:
                group = "/api/v1" if each["apiVersion"] == "v1" else f"/apis/{each['apiVersion']}"
                scope = f"/namespaces/{self.name}" * ("namespace" in each["metadata"])
                path = f"{group}{scope}/{re.sub('y$', 'ie', each['kind'].lower())}s"
                if self.plane.request("PATCH", f"{path}/{each['metadata']['name']}", each).status != 200:
                    self.plane.api("POST", path, each)

    def wait_for(self, tag: str, pods: list[str] = PODS) -> None:
        self.kubelet.wait(f"{pods} to be ready with {tag}", lambda: self.kubelet.ready() == dict.fromkeys(pods, tag))

    def fall_behind(self, pod: str) -> None:
        self.kubelet.behind.add(pod)
        path = f"/apis/apps/v1/namespaces/{self.name}/statefulsets/{pod.rpartition('-')[0]}"

        def is_noticed() -> bool:
            status = self.plane.api("GET", path)["status"]
            return pod not in self.kubelet.ready() and status.get("readyReplicas", 0) < status["replicas"]

        self.kubelet.wait(f"{pod} not to be ready", is_noticed)

    def assert_update_waits(self, at: str) -> None:
        """Waits until the controller has tried to delete the pod, and asserts that it was refused."""
        stopped = list(self.kubelet.stopped)

        def is_refused() -> bool:
            # Not from events, of which Kubernetes drops those after the first 25.
            return bool(re.search(rf"{at}\W+is forbidden.*{self.name}.*the update waits", self.plane.controllers.log()))

        self.kubelet.wait(f"the deletion of {at}", lambda: is_refused() or self.kubelet.stopped != stopped)
        assert self.kubelet.stopped == stopped

    def delete(self, pod: str) -> None:
        self.plane.api("DELETE", f"{self.kubelet.pods_path}/{pod}")
        self.kubelet.tick()

    def evict(self, pod: str) -> bool:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}}
        return self.plane.request("POST", f"{self.kubelet.pods_path}/{pod}/eviction", eviction).status == 201


def wave(manifest: Object) -> int:
    return int(manifest["metadata"].get("annotations", {}).get("argocd.argoproj.io/sync-wave", 0))


@pytest.fixture(scope="module", params=["1.33.4", "1.34.3"])
def plane(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    need_program("helm")
    directory = tmp_path_factory.mktemp("control-plane")
    with Processes(directory / "logs") as processes:
        yield ControlPlane(request.param, processes, directory)


@pytest.fixture
def namespace(plane: ControlPlane) -> Iterator[Namespace]:
    yield Namespace(plane)
    plane.api("DELETE", "/api/v1/nodes")


@pytest.fixture(scope="module")
def released(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The chart of the last release."""
    commit = run([REPOSITORY / "scripts/released", "--list"]).stdout.split()[-1]
    return chart_of(commit, tmp_path_factory.mktemp("released"))


@pytest.fixture(scope="module")
def unguarded(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return chart_of(UNGUARDED, tmp_path_factory.mktemp("unguarded"))


def chart_of(commit: str, directory: Path) -> Path:
    run(["git", "archive", f"--output={directory}/chart.tar", f"{commit}:deploy/helm"], cwd=REPOSITORY)
    run(["tar", "-xf", "chart.tar"], cwd=directory)
    return directory


def test_an_update_waits_for_a_node_that_is_down(namespace: Namespace) -> None:
    # The API server must still read budgets after the last release was uninstalled.
    namespace.helm({})
    namespace.wait_for("1")
    namespace.plane.run("helm", "uninstall", "holdfast", f"--namespace={namespace.name}")
    namespace.kubelet.wait("the end of all pods", lambda: not namespace.kubelet.pods)
    namespace.helm({})
    namespace.wait_for("1")
    namespace.kubelet.stopped.clear()

    namespace.fall_behind("holdfast-1")
    namespace.helm(image("2"))
    namespace.assert_update_waits(at="holdfast-3")
    events = f"/api/v1/namespaces/{namespace.name}/events"
    message = "the update waits until the other pods of holdfast are ready"
    wait_until("the event that the guide quotes", lambda: message in namespace.plane.request("GET", events).text)

    # A node fails while the first new pod catches up.
    namespace.kubelet.behind = set()
    namespace.kubelet.wait("the first step", lambda: namespace.kubelet.stopped)
    namespace.fall_behind("holdfast-1")
    namespace.assert_update_waits(at="holdfast-2")

    # Its pod returns with the new template, which may be what repairs it.
    namespace.delete("holdfast-1")
    namespace.kubelet.behind.clear()
    namespace.wait_for("2")
    assert namespace.kubelet.stopped == [("holdfast-3", []), ("holdfast-1", []), ("holdfast-2", [])]


def test_a_bad_image_stops_one_node_without_lookup(namespace: Namespace, unguarded: Path) -> None:
    namespace.sync({}, unguarded)
    namespace.wait_for("1")
    namespace.fall_behind("holdfast-1")
    namespace.sync(image("bad") | {"cluster": {"partitions": 16}})
    namespace.assert_update_waits(at="holdfast-3")

    namespace.kubelet.behind.clear()
    namespace.kubelet.wait("the first step", lambda: namespace.kubelet.stopped)
    namespace.kubelet.wait("the crash", lambda: "CrashLoopBackOff" in json.dumps(namespace.kubelet.pods))
    assert not namespace.evict("holdfast-2")

    # A pod that cannot start is replaced even while another is down.
    namespace.fall_behind("holdfast-1")
    namespace.sync({"cluster": {"partitions": 16}})
    namespace.wait_for("1", PODS[1:])
    assert namespace.kubelet.stopped == [("holdfast-3", [])]


def test_a_new_pod_that_runs_but_is_not_ready_is_replaced(namespace: Namespace) -> None:
    namespace.helm({})
    namespace.wait_for("1")
    namespace.fall_behind("holdfast-3")
    namespace.helm(image("2"))
    namespace.kubelet.wait("the first step", lambda: namespace.kubelet.stopped)
    namespace.kubelet.behind.clear()
    namespace.wait_for("2")
    assert namespace.kubelet.stopped == ONE_AT_A_TIME


def test_a_release_keeps_the_partitions_of_the_old_default(namespace: Namespace, released: Path) -> None:
    def partitions(release: str) -> list[str]:
        manifest = namespace.plane.run("helm", "get", "manifest", release, f"--namespace={namespace.name}").stdout
        return re.findall(r"partitions ?= ?(\d+)", manifest)

    namespace.helm({}, chart=released)
    namespace.wait_for("1")
    namespace.kubelet.wait("the upgrade", lambda: not namespace.helm(image("2"), check=False).stderr)
    assert partitions("holdfast") == ["16", "16"]
    namespace.plane.run("helm", "uninstall", "holdfast", f"--namespace={namespace.name}")
    namespace.helm({})
    assert partitions("holdfast") == ["16", "16"]
    namespace.helm({}, release="new")
    assert partitions("new") == ["4", "4"]


def test_an_upgrade_from_the_released_chart(namespace: Namespace, released: Path) -> None:
    namespace.helm({}, chart=released)
    namespace.wait_for("1")
    # With this flag, the values that the released chart lacks have no defaults.
    namespace.helm(image("2"), "--reuse-values")
    namespace.wait_for("2")
    assert namespace.kubelet.stopped == ONE_AT_A_TIME


def test_an_upgrade_without_an_admission_policy_needs_all_nodes(namespace: Namespace, unguarded: Path) -> None:
    namespace.helm({}, chart=unguarded)
    namespace.wait_for("1")
    namespace.fall_behind("holdfast-1")
    assert "2 of 3 nodes are ready" in namespace.helm(image("2"), check=False).stderr
    namespace.kubelet.behind.clear()
    namespace.wait_for("1")
    namespace.kubelet.wait("the upgrade", lambda: not namespace.helm(image("2"), check=False).stderr)
    namespace.wait_for("2")
    assert namespace.kubelet.stopped == ONE_AT_A_TIME


def test_an_update_waits_for_another_release_of_its_region(namespace: Namespace) -> None:
    namespace.helm({})
    namespace.wait_for("1")
    namespace.helm({"nodes": 2, "firstNodeId": 4, "join": ["holdfast-nodes:7401"]}, release="holdfast-b")
    namespace.wait_for("1", [*PODS, "holdfast-b-4", "holdfast-b-5"])
    namespace.fall_behind("holdfast-b-4")
    namespace.helm(image("2"))
    namespace.assert_update_waits(at="holdfast-3")
    namespace.kubelet.behind.clear()
    namespace.kubelet.wait("the first step", lambda: namespace.kubelet.stopped)
    assert namespace.kubelet.stopped == [("holdfast-3", [])]


def test_manual_updates_need_no_rights_outside_the_namespace(namespace: Namespace, unguarded: Path) -> None:
    binding = {
        "metadata": {"name": "ada"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "ada"}],
    }
    namespace.plane.api("POST", f"/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace.name}/rolebindings", binding)
    namespace.helm({}, "--kube-as-user=ada", chart=unguarded)
    namespace.wait_for("1")
    refused = "validatingadmissionpolicies"
    wait_until("the refusal", lambda: refused in namespace.helm(image("bad"), "--kube-as-user=ada", check=False).stderr)

    namespace.fall_behind("holdfast-1")
    namespace.helm({**image("2"), "manualUpdates": True}, "--kube-as-user=ada")
    assert not namespace.evict("holdfast-3")
    namespace.kubelet.behind.clear()
    for pod in reversed(PODS):
        namespace.kubelet.wait(f"the eviction of {pod}", lambda pod=pod: namespace.evict(pod))
    namespace.wait_for("2")
    assert namespace.kubelet.stopped == ONE_AT_A_TIME


def test_all_pods_return_after_they_were_lost(namespace: Namespace) -> None:
    kubelet = namespace.kubelet
    namespace.helm({})
    namespace.wait_for("1")
    namespace.plane.api("DELETE", kubelet.pods_path)
    namespace.wait_for("1")

    # Machines that shut down leave failed pods, which the controller has to delete.
    for pod in PODS:
        kubelet.report(pod, {"phase": "Failed", "conditions": [{"type": "Ready", "status": "False"}]})
    namespace.wait_for("1")

    scale = f"/apis/apps/v1/namespaces/{namespace.name}/statefulsets/holdfast/scale"
    namespace.plane.api("PATCH", scale, {"spec": {"replicas": 0}})
    kubelet.wait("the end of all pods", lambda: not kubelet.pods)
    namespace.plane.api("PATCH", scale, {"spec": {"replicas": 3}})
    namespace.wait_for("1")


def test_a_pod_returns_while_another_zone_is_unreachable(namespace: Namespace) -> None:
    kubelet = namespace.kubelet
    namespace.helm({"nodes": 5})
    namespace.wait_for("1", [f"holdfast-{number}" for number in range(1, 6)])
    assert len({pod["spec"]["nodeName"] for pod in kubelet.pods.values()}) == 5
    (zone, lost), *others = sorted(kubelet.zones().items(), key=lambda each: len(each[1]))
    assert [len(pods) for _, pods in others] == [2, 2]
    kubelet.cut_off(zone)
    left = [pod for _, pods in others for pod in pods]
    namespace.delete(left[0])
    namespace.wait_for("1", left)

    # Five minutes later Kubernetes deletes the lost pod, which stays terminating and no longer counts for its zone.
    namespace.delete(lost[0])
    namespace.delete(left[0])
    namespace.wait_for("1", left)


@pytest.mark.parametrize(("nodes", "placed"), [(3, [1, 1]), (5, [2, 2])])
def test_no_zone_gets_a_majority(namespace: Namespace, nodes: int, placed: list[int]) -> None:
    kubelet = namespace.kubelet
    namespace.plane.api("DELETE", "/api/v1/nodes?labelSelector=topology.kubernetes.io/zone%3Dc")
    namespace.helm({"nodes": nodes})

    def is_settled() -> bool:
        waiting = [pod for pod in kubelet.pods.values() if "nodeName" not in pod["spec"]]
        return len(kubelet.pods) == nodes and all("topology spread" in json.dumps(pod["status"]) for pod in waiting)

    kubelet.wait("a decision on every pod", is_settled)
    assert [len(pods) for pods in kubelet.zones().values()] == placed


def test_a_restored_node_stays_alone_and_gets_backups_without_tokens_in_an_upgrade(namespace: Namespace) -> None:
    restored = {"restore": {"node": 2}, "insecure": True}
    assert "holdfast ctl accept-loss" in namespace.helm(restored).stdout
    namespace.wait_for("1", ["holdfast-2"])
    assert "cannot change" in namespace.helm({}, check=False).stderr
    namespace.helm(merged(restored, {"backup": {"enabled": True, "claimName": "backups"}}))
