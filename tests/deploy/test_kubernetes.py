"""Runs what the chart renders, by the procedures of docs/guides/deploy/kubernetes.md."""

import json
import re
import shlex
import ssl
import textwrap
import threading
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest
import yaml

from support import REPOSITORY
from support.charges import FAILING, assert_charged_once, charges, policy_of, start_service
from support.chart import Object, find, render
from support.containers import PodmanRuntime, ProcessRuntime
from support.kubelet import Kubelet
from support.needs import need_program
from support.network import Network
from support.podman import built_image
from support.processes import Process, Processes, run
from support.web import Response, call

GUIDE = REPOSITORY / "docs/guides/deploy/kubernetes.md"
VALUES: Object = {
    "image": {"repository": "holdfast"},
    "cluster": {"id": "payments", "partitions": 2},
    "region": "eu",
    "tls": {"secretName": "holdfast-tls"},
    "rootKeySecret": "holdfast-root-key",
    "settings": {"linger_ms": 300},
}
BACKUP: Object = {"backup": {"enabled": True, "keep": 2, "claimName": "holdfast-backups", "tokenSecret": "backup"}}


class Cluster:
    """An operator and a client of the nodes that a kubelet runs."""

    def __init__(self, kubelet: Kubelet, directory: Path) -> None:
        self.kubelet = kubelet
        self._token = ""
        need_program("helm")
        self._directory = directory
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._tls.check_hostname = False
        self.first_secret = self.issue_certificate()
        kubelet.add_secret("holdfast-tls", self.first_secret)
        kubelet.add_secret("holdfast-root-key", {"root.key": (directory / "root.key").read_text()})

    def issue_certificate(self) -> dict[str, str]:
        """The files of a Secret from a new CA, which this client trusts from now on."""
        need_program("openssl")
        commands = re.findall(r"^openssl (?:.*\\\n)*.*", GUIDE.read_text(), re.M)
        run(["sh", "-ec", "\n".join(commands)], cwd=self._directory)
        files = {name: (self._directory / name).read_text() for name in ["tls.crt", "tls.key", "ca.crt"]}
        self._tls.load_verify_locations(cadata=files["ca.crt"])
        return files

    def create(self, *values: Object) -> None:
        """Installs one region, and stores a completed key."""
        self.kubelet.apply(render(VALUES, *values))
        self.init("holdfast-1")
        self.prepare("holdfast-1")

    def init(self, pod: str) -> None:
        """Creates the cluster with the guide's command, and waits until all pods are ready."""
        (command,) = set(re.findall(r"exec holdfast-1 -- (holdfast init .*)", GUIDE.read_text()))
        self.kubelet.wait("the node", lambda: "holdfast init" in self.kubelet.pods[pod].process.log())
        self.kubelet.execute(pod, *command.split())
        self.kubelet.wait_until_ready()

    def prepare(self, pod: str) -> None:
        self.kubelet.wait("leaders", lambda: self.responds(pod, "status"))
        self.ctl(pod, "tenant", "create", "shop", "--actor=ada", "--reason=test")
        self._token = self.ctl(pod, "token", "create", "shop", "--role=service", "--tenant=shop", "--actor=ada")
        self.kubelet.add_secret("service", {"token": self._token})
        backup = self.ctl(pod, "token", "create", "backup", "--role=backup", "--actor=ada")
        self.kubelet.add_secret("backup", {"token": backup})
        self.kubelet.wait("the first key", lambda: self.store(pod, "first"))

    def ctl(self, pod: str, *arguments: str) -> str:
        return self.kubelet.execute(pod, "holdfast", "ctl", *arguments).stdout

    def responds(self, pod: str, *arguments: str) -> bool:
        return self.kubelet.execute(pod, "holdfast", "ctl", *arguments, check=False).returncode == 0

    def roles(self, pod: str) -> dict[int, str]:
        done = self.kubelet.execute(pod, "holdfast", "ctl", "members", "--output=json", check=False)
        return {each["node_id"]: each["role"] for each in json.loads(done.stdout or "{}").get("members", [])}

    def wait_for_voters(self, pod: str, *voters: int) -> None:
        self.kubelet.wait(f"the voters {voters}", lambda: self.roles(pod) == dict.fromkeys(voters, "voter"))

    def post(self, pod: str, port: int, path: str, body: object, headers: Mapping[str, str]) -> Response:
        url = f"https://{self.kubelet.pods[pod].host.address}:{port}{path}"
        with self.kubelet.network.hub.entered():
            return call("POST", url, body, headers, self._tls)

    def pay(self, gateway: str, target: str, key: str) -> Response:
        return self.post(gateway, 8080, target, {"amount": 5}, {"Idempotency-Key": key})

    def api(self, pod: str, method: str, key: str, **fields: object) -> Object:
        headers = {"Authorization": f"Bearer {self._token.strip()}"}
        return self.post(pod, 7400, f"/v1/{method}", {"tenant": "shop", "key": key, **fields}, headers).json()

    def reserve(self, pod: str, key: str, **fields: object) -> Object:
        return self.api(pod, "reserve", key, fingerprint="aa", **fields)

    def store(self, pod: str, key: str, **fields: object) -> bool:
        """Reserves and completes a new key."""
        grant = self.reserve(pod, key, **fields)
        if grant.get("outcome") != "granted":
            return False
        reply = self.api(pod, "complete", key, token=grant["token"], envelope={"status": 201})
        return reply.get("outcome") == "completed"

    def assert_replays(self, pod: str, *keys: str) -> None:
        for key in keys:
            self.kubelet.wait(f"a decision on {key}", lambda key=key: "outcome" in self.reserve(pod, key))
            assert self.reserve(pod, key)["outcome"] == "replay"

    def back_up(self, *values: Object, release: str = "holdfast", namespace: str = "holdfast") -> None:
        process = self.run_backup_job(render(VALUES, BACKUP, *values, release=release, namespace=namespace), release)
        assert process.child.returncode == 0, process.log()

    def run_backup_job(self, objects: list[Object], release: str = "holdfast") -> Process:
        job = find(objects, "CronJob", f"{release}-backup")
        return self.kubelet.run_job("backup", job, job["spec"]["jobTemplate"]["spec"]["template"])

    def restore(self, claim: str, gone: str) -> None:
        """Runs the pod of the guide on the only backup."""
        (backup,) = self.kubelet.claim("holdfast-backups").glob("*.tar")
        (text,) = re.findall(r"```yaml\n( +apiVersion: v1\n +kind: Pod\n.*?)```", GUIDE.read_text(), re.S)
        text = textwrap.dedent(text).replace("holdfast-TIME.tar", backup.name)
        pod = yaml.safe_load(text.replace("data-holdfast-2", claim).replace("--gone=1,3", f"--gone={gone}"))
        if not gone:
            pod["spec"]["containers"][0]["args"].remove("--gone=")
        process = self.kubelet.run_job("restore", pod, pod)
        assert process.child.returncode == 0, process.log()

    def seal(self, pod: str, holdfast: Path, *keys: str) -> None:
        """Runs the commands of the guide, with an export that has these keys."""
        (self._directory / "restore.token").write_text(self._run_as_in_guide(pod, "token create restore"))
        now = f"{datetime.now(UTC):%Y-%m-%dT%H:%M:%SZ}"
        rows = "".join(f"{key},charge-{key},{now}\n" for key in keys)
        (self._directory / "bank.csv").write_text(f"key,effect,created\n{rows}")
        (seal,) = re.findall(r"^ +holdfast (reconcile .*)", GUIDE.read_text().replace("\\\n", ""), re.M)
        seal = re.sub(r"--lost-at \S+", f"--lost-at {now}", seal)
        # `kubectl port-forward` also connects from within the network of the pod.
        run([*self.kubelet.pods[pod].host.prefix, holdfast, *shlex.split(seal)], cwd=self._directory)

    def accept_loss(self, pod: str) -> None:
        self._run_as_in_guide(pod, "accept-loss", "--yes")

    def _run_as_in_guide(self, pod: str, command: str, *flags: str) -> str:
        (arguments,) = re.findall(rf"kubectl exec .* -- holdfast ctl ({command} [^>\n]*)", GUIDE.read_text())
        return self.ctl(pod, *shlex.split(arguments), *flags)


@pytest.fixture
def cluster(network: Network, processes: Processes, tmp_path: Path, holdfast: Path) -> Cluster:
    for program in ["unshare", "setpriv"]:
        need_program(program)
    return Cluster(Kubelet(network, processes, tmp_path, ProcessRuntime(holdfast, tmp_path / "roots")), tmp_path)


def prepare_gateway(cluster: Cluster, processes: Processes, pod: str) -> tuple[Object, Process]:
    """Applies the policy of the guide, and starts a service. Returns the values of the guide's gateway before it."""
    kubelet, hub = cluster.kubelet, cluster.kubelet.network.hub
    (apply,) = re.findall(r"-- (holdfast ctl policy apply .*) <<", GUIDE.read_text())
    kubelet.execute(pod, *shlex.split(apply), "--shorten", stdin=policy_of(GUIDE.name))
    (text,) = re.findall(r"```yaml\n(gateway:.*?)```", GUIDE.read_text(), re.S)
    gateway = yaml.safe_load(text.replace("payments.shop.svc", hub.address))["gateway"]
    secrets = {"tokenSecret": "service", "tlsSecret": "holdfast-tls"}
    return {"gateway": gateway | secrets}, start_service(processes, hub, hub.address)


def check_gateway_and_backups(cluster: Cluster, processes: Processes, *values: Object) -> None:
    kubelet, pods = cluster.kubelet, ["holdfast-gateway-0", "holdfast-gateway-1"]
    gateway, service = prepare_gateway(cluster, processes, "holdfast-1")
    kubelet.apply(render(VALUES, *values, gateway))
    kubelet.wait_until_ready()
    first, again = (cluster.pay(pod, "/v1/charges", "paid") for pod in pods)
    assert (first.status, again.status, again.body, charges("/v1/charges", service)) == (201, 201, first.body, 1)
    assert_charged_once([partial(cluster.pay, pod, FAILING, "failed") for pod in pods], service)

    made: list[Path] = []
    for _ in range(3):
        cluster.back_up(*values)
        (new,) = set(kubelet.claim("holdfast-backups").glob("*.tar")) - set(made)
        made.append(new)
    assert [file.exists() for file in made] == [False, True, True]
    kubelet.wait("three audit entries", lambda: cluster.ctl("holdfast-1", "audit").count("backup: backup all") == 3)
    assert (made[-1].stat().st_uid, made[-1].stat().st_mode & 0o777) == (65532, 0o600)
    assert [pod.restarts for pod in kubelet.pods.values()] == [0] * 5


def test_founding_gateway_and_backups(cluster: Cluster, processes: Processes) -> None:
    cluster.create()
    cluster.wait_for_voters("holdfast-1", 1, 2, 3)
    assert cluster.post("holdfast-2", 7400, "/v1/reserve", {}, {}).status == 401
    check_gateway_and_backups(cluster, processes)


def test_a_rolling_update_keeps_serving(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    addresses = {pod.host.address for pod in kubelet.pods.values()}
    updated = render(VALUES, {"settings": {"log_format": "json", "block_cache_bytes": 1 << 26}})
    kubelet.apply(updated)
    assert kubelet.outdated() == ["holdfast-3", "holdfast-2", "holdfast-1"]
    stored = ["first"]
    for name in kubelet.outdated():
        # A write now needs the pod that has just become ready.
        kubelet.delete(name)
        assert cluster.store(next(iter(kubelet.pods)), f"without-{name}")
        stored.append(f"without-{name}")
        kubelet.apply(updated)
        kubelet.wait_until_ready()
    assert addresses.isdisjoint(pod.host.address for pod in kubelet.pods.values())
    for name, pod in kubelet.pods.items():
        assert (pod.restarts, pod.process.log()[0]) == (0, "{")
        cluster.assert_replays(name, *stored)


def test_a_node_is_ready_after_a_lost_volume_when_it_votes(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    kubelet.replace("holdfast-1", lose_volume=True)
    kubelet.wait_until_ready()
    assert cluster.roles("holdfast-1")[1001] == "voter"
    cluster.wait_for_voters("holdfast-2", 2, 3, 1001)

    # A new pod often finds no other in its first seconds.
    kubelet.set_dns(False)
    kubelet.replace("holdfast-1", lose_volume=True)
    kubelet.wait("a failed call", lambda: "holdfast-2.holdfast-nodes" in kubelet.pods["holdfast-1"].process.log())
    kubelet.set_dns(True)
    kubelet.wait_until_ready()
    assert cluster.roles("holdfast-1")[2001] == "voter"
    cluster.wait_for_voters("holdfast-2", 2, 3, 2001)

    kubelet.replace("holdfast-1")
    kubelet.wait_until_ready()
    kubelet.delete("holdfast-3")
    assert cluster.store("holdfast-1", "second")
    cluster.assert_replays("holdfast-1", "first")


def test_the_loss_of_all_volumes_creates_no_cluster(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create({"nodes": 1})
    kubelet.replace("holdfast-1")
    kubelet.wait_until_ready()
    cluster.assert_replays("holdfast-1", "first")
    kubelet.replace("holdfast-1", lose_volume=True)
    pod = kubelet.pods["holdfast-1"]
    kubelet.wait("the advice", lambda: "mount its volume or restore a backup" in pod.process.log())
    assert (kubelet.probe(pod, "readinessProbe"), kubelet.probe(pod, "livenessProbe")) == (503, 200)


def test_a_restored_node_serves_no_caller_and_no_backup_until_the_loss_is_accepted(
    cluster: Cluster, holdfast: Path
) -> None:
    kubelet, node, endpoint = cluster.kubelet, "holdfast-1", "POST /v1/charges"
    cluster.create({"nodes": 1})
    assert cluster.store(node, "saved", endpoint=endpoint)
    cluster.back_up({"nodes": 1})
    (original,) = kubelet.claim("holdfast-backups").glob("*.tar")
    assert cluster.store(node, "lost", endpoint=endpoint)
    kubelet.delete(node, lose_volume=True)

    cluster.restore(f"data-{node}", gone="")
    objects = render(VALUES, BACKUP, {"restore": {"node": 1}, "backup": {"keep": 1}})
    kubelet.apply(objects)
    kubelet.wait_until_ready()
    assert [cluster.reserve(node, key)["outcome"] for key in ["first", "lost", "new"]] == ["in_doubt"] * 3
    assert not cluster.responds(node, "status")
    assert "accept-loss" in cluster.run_backup_job(objects).log()
    assert list(kubelet.claim("holdfast-backups").glob("*.tar")) == [original]

    cluster.seal(node, holdfast, "saved", "lost")
    cluster.accept_loss(node)
    cluster.assert_replays(node, "first")
    # That is what a sealed key tells a caller that sends only a digest.
    assert cluster.reserve(node, "lost", endpoint=endpoint)["outcome"] == "mismatch"
    assert cluster.store(node, "new")
    assert cluster.run_backup_job(objects).child.returncode == 0


def test_an_insecure_trial_needs_no_secret(cluster: Cluster) -> None:
    cluster.kubelet.apply(render(VALUES, {"nodes": 1, "insecure": True, "tls": {"secretName": ""}}))
    cluster.init("holdfast-1")
    cluster.kubelet.wait_until_ready()
    cluster.wait_for_voters("holdfast-1", 1)
    cluster.back_up({"insecure": True, "tls": {"secretName": ""}, "backup": {"tokenSecret": ""}})


@pytest.mark.soak
def test_different_root_keys_fail_the_status(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create({"rootKeySecret": ""})
    kubelet.apply(render(VALUES, {"rootKeySecret": "root-key"}))
    for pod, is_well in [("holdfast-3", True), ("holdfast-2", False)]:
        kubelet.add_secret("root-key", {"root.key": run(["openssl", "rand", "-base64", "32"]).stdout})
        kubelet.replace(pod)
        kubelet.wait_until_ready()

        def is_reported(is_well: bool = is_well) -> bool:
            done = kubelet.execute("holdfast-1", "holdfast", "ctl", "status", check=False)
            lines = ["Responses are stored unencrypted", "accepted"]
            return all(line in done.stdout for line in lines) and (done.returncode == 0) == is_well

        kubelet.wait("the finding", is_reported)


def test_the_stand_in_notices_unreadable_secrets(cluster: Cluster) -> None:
    cluster.kubelet.apply(render(VALUES, {"nodes": 1, "pod": {"securityContext": {"fsGroup": None}}}))
    with pytest.raises(AssertionError, match=r"(?s)crash loop.*Permission denied"):
        cluster.kubelet.wait_until_ready()


def test_the_image_runs_as_the_chart_says(
    network: Network, processes: Processes, tmp_path: Path, holdfast: Path
) -> None:
    with built_image(holdfast) as image:
        cluster = Cluster(Kubelet(network, processes, tmp_path, PodmanRuntime(image)), tmp_path)
        cluster.create({"nodes": 1})
        cluster.back_up()
        cluster.kubelet.replace("holdfast-1")
        cluster.kubelet.wait_until_ready()
        cluster.assert_replays("holdfast-1", "first")
        cluster.kubelet.delete("holdfast-1")


@pytest.mark.soak
def test_a_region_in_containers(network: Network, processes: Processes, tmp_path: Path, holdfast: Path) -> None:
    with built_image(holdfast) as image:
        cluster = Cluster(Kubelet(network, processes, tmp_path, PodmanRuntime(image)), tmp_path)
        cluster.create()
        check_gateway_and_backups(cluster, processes)
        cluster.kubelet.delete("holdfast-gateway-0")


@pytest.mark.soak
def test_an_update_with_default_settings_fails_no_call(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    defaults = {"cluster": {"partitions": None}, "settings": {"linger_ms": 5000}}
    cluster.create(defaults)
    done = threading.Event()

    def store_keys() -> list[str]:
        keys: list[str] = []
        while not done.wait(0.2):
            ready = [pod.name for pod in list(kubelet.pods.values()) if pod.ready]
            keys.append(f"key-{len(keys)}")
            assert cluster.store(ready[len(keys) % len(ready)], keys[-1])
        return keys

    with ThreadPoolExecutor() as threads:
        client = threads.submit(store_keys)
        try:
            kubelet.apply(render(VALUES, defaults, {"image": {"tag": "next"}}))
            kubelet.roll()
        finally:
            done.set()
    assert len(client.result()) > 10
    cluster.assert_replays("holdfast-1", *client.result())


@pytest.mark.soak
def test_a_restarted_node_is_not_ready_before_it_has_reached_its_leaders(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    kubelet.delete("holdfast-3")
    assert cluster.store("holdfast-1", "missed")
    kubelet.set_dns(False)
    kubelet.apply(render(VALUES))
    kubelet.wait("the start", lambda: cluster.roles("holdfast-3"))
    assert kubelet.probe(kubelet.pods["holdfast-3"], "readinessProbe") == 503
    kubelet.set_dns(True)
    kubelet.wait_until_ready()
    for name in list(kubelet.pods):
        kubelet.delete(name)
    kubelet.apply(render(VALUES))
    kubelet.wait_until_ready()
    cluster.assert_replays("holdfast-3", "first", "missed")


@pytest.mark.soak
def test_certificates_of_two_cas_are_trusted_together(cluster: Cluster, processes: Processes) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    renewed = cluster.issue_certificate()
    kubelet.add_config_map("holdfast-ca", {"ca.crt": cluster.first_secret["ca.crt"] + renewed.pop("ca.crt")})
    bundle = {"tls": {"caConfigMap": "holdfast-ca"}}
    kubelet.apply(render(VALUES, bundle))
    kubelet.roll()

    kubelet.add_secret("holdfast-tls", renewed)
    kubelet.replace("holdfast-1")
    kubelet.wait_until_ready()
    # A write now needs one node of each CA.
    kubelet.delete("holdfast-3")
    assert cluster.store("holdfast-1", "second")
    kubelet.apply(render(VALUES, bundle))
    kubelet.wait_until_ready()
    check_gateway_and_backups(cluster, processes, bundle)


@pytest.mark.soak
def test_further_settings_variables_and_volumes_reach_the_node(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    kubelet.add_config_map("clients", {"ca.crt": cluster.first_secret["ca.crt"]})
    pod = {
        "env": [{"name": "HOLDFAST_LOG_FORMAT", "value": "json"}],
        "volumes": [{"name": "clients", "configMap": {"name": "clients"}}],
        "volumeMounts": [{"name": "clients", "mountPath": "/etc/clients"}],
    }
    values = {"nodes": 1, "cluster": {"homes": ["eu", "us"]}, "settings": {"tls_client_ca": "/etc/clients/ca.crt"}}
    kubelet.apply(render(VALUES, values, {"pod": pod}))
    cluster.init("holdfast-1")
    kubelet.wait_until_ready()
    assert kubelet.pods["holdfast-1"].process.log().startswith("{")
    tenant = ["tenant", "create", "shop", "--home=us", "--actor=ada", "--reason=test"]
    kubelet.wait("a tenant with the second home", lambda: cluster.responds("holdfast-1", *tenant))
    with pytest.raises((ssl.SSLError, ConnectionError)):
        cluster.reserve("holdfast-1", "without-a-certificate")


@pytest.mark.soak
def test_another_release_adds_nodes(cluster: Cluster) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    added = {"nodes": 2, "firstNodeId": 4, "join": ["holdfast-nodes.holdfast.svc:7401"]}
    kubelet.apply(render(VALUES, added, release="holdfast-b"))
    kubelet.wait_until_ready()
    for node in ["4", "5"]:
        kubelet.wait("the promotion", lambda node=node: cluster.responds("holdfast-1", "members", "promote", node))
    cluster.wait_for_voters("holdfast-1", 1, 2, 3, 4, 5)
    kubelet.replace("holdfast-b-5", lose_volume=True)
    cluster.wait_for_voters("holdfast-1", 1, 2, 3, 4, 1005)
    for pod in ["holdfast-b-5", "holdfast-b-4"]:
        kubelet.delete(pod)
    for node in ["1005", "4"]:
        cluster.ctl("holdfast-1", "members", "remove", node)
    cluster.wait_for_voters("holdfast-1", 1, 2, 3)
    cluster.assert_replays("holdfast-1", "first")


@pytest.mark.soak
def test_a_backup_is_restored_and_moved_to_three_nodes(cluster: Cluster, holdfast: Path) -> None:
    kubelet = cluster.kubelet
    cluster.create()
    # The job calls the first node that runs: make that one a node with a new number.
    kubelet.replace("holdfast-2", lose_volume=True)
    cluster.wait_for_voters("holdfast-1", 1, 3, 1002)
    kubelet.wait_until_ready()
    kubelet.delete("holdfast-1")
    cluster.back_up()
    (backup,) = kubelet.claim("holdfast-backups").glob("*.tar")
    assert "from node 1002 " in run([holdfast, "restore", "--check", backup]).stdout
    for name in list(kubelet.pods):
        kubelet.delete(name, lose_volume=True)

    cluster.restore("data-holdfast-2", gone="1,3")
    kubelet.apply(render(VALUES, {"restore": {"node": 2}}))
    kubelet.wait_until_ready()
    cluster.accept_loss("holdfast-2")
    cluster.assert_replays("holdfast-2", "first")

    kubelet.apply(
        render(VALUES, {"firstNodeId": 4, "join": ["holdfast-nodes.holdfast.svc:7401"]}, release="holdfast-b")
    )
    kubelet.wait_until_ready()
    for change in [["promote", "4"], ["promote", "5"], ["replace", "1002", "--with=6"]]:
        kubelet.wait(str(change), lambda change=change: cluster.responds("holdfast-b-4", "members", *change))
    kubelet.delete("holdfast-2", lose_volume=True)
    cluster.wait_for_voters("holdfast-b-4", 4, 5, 6)
    cluster.assert_replays("holdfast-b-4", "first")


def create_three_regions(cluster: Cluster, nodes: int) -> Object:
    """Returns the values that they share."""
    kubelet = cluster.kubelet
    first_ids = {"eu": 1, "us": 11, "ap": 21}
    regions = [
        {"name": name, "firstNodeId": first, "host": f"holdfast-{name}-{{n}}.holdfast-{name}-nodes.{name}.svc"}
        for name, first in first_ids.items()
    ]
    shared = {"nodes": nodes, "cluster": {"regions": regions}, "networkPolicy": {"enabled": False}}
    for name in first_ids:
        kubelet.apply(render(VALUES, shared, {"region": name}, release=f"holdfast-{name}", namespace=name))
    cluster.init("holdfast-us-11")
    cluster.prepare("holdfast-eu-1")
    return shared


@pytest.mark.soak
def test_a_gateway_serves_while_the_nodes_of_its_region_are_down(cluster: Cluster, processes: Processes) -> None:
    kubelet, pod = cluster.kubelet, "holdfast-eu-gateway-0"
    shared = create_three_regions(cluster, 1)
    gateway, service = prepare_gateway(cluster, processes, "holdfast-eu-1")
    kubelet.apply(render(VALUES, shared, gateway, release="holdfast-eu", namespace="eu"))
    kubelet.wait_until_ready()
    kubelet.delete("holdfast-eu-1")
    assert_charged_once([partial(cluster.pay, pod, FAILING, "failed")], service)


@pytest.mark.soak
def test_the_restore_of_three_regions_charges_once(cluster: Cluster, processes: Processes, holdfast: Path) -> None:
    kubelet, node, own, stray = cluster.kubelet, "holdfast-eu-2", "holdfast-eu-gateway-0", "holdfast-us-gateway-0"
    shared = create_three_regions(cluster, 3)
    gateway, service = prepare_gateway(cluster, processes, node)
    release = partial(render, VALUES, shared, gateway, {"gateway": {"replicas": 1}})
    kubelet.apply(release(release="holdfast-eu", namespace="eu"))
    # This gateway outlives its region, and knows the address of the restored node.
    kubelet.apply(release({"region": "us"}, release="holdfast-us", namespace="us"))
    kubelet.wait_until_ready()

    def pay(pod: str, key: str) -> int:
        return cluster.pay(pod, f"/v1/charges?{key}", key).status

    def pay_all(pod: str, *keys: str) -> None:
        for key in keys:
            kubelet.wait(f"the payment {key}", lambda key=key: pay(pod, key) == 201)

    keys = [f"order-{number}" for number in range(12)]
    pay_all(own, *keys[:2])
    # The backup is then from another node than the one that `firstNodeId` of its region names.
    kubelet.delete("holdfast-eu-1")
    cluster.back_up(shared, release="holdfast-eu", namespace="eu")
    pay_all(stray, *keys[2:])
    for name in set(kubelet.pods) - {stray}:
        kubelet.delete(name, lose_volume=True)

    cluster.restore(f"data-{node}", gone="1,3,11,12,13,21,22,23")
    kubelet.apply(release({"restore": {"node": 2}}, release="holdfast-eu", namespace="eu"))
    kubelet.wait_until_ready()
    assert set(kubelet.pods) == {node, own, stray}
    assert [pay(pod, keys[-1]) for pod in [own, stray]] == [503, 503]
    assert cluster.reserve(node, keys[-1])["outcome"] == "in_doubt"

    cluster.seal(node, holdfast, *keys)
    cluster.accept_loss(node)
    pay_all(own, "new", *keys[:2])
    for key in keys:
        kubelet.wait(f"a decision on {key}", lambda key=key: pay(own, key) != 503)
    assert [charges(f"/v1/charges?{key}", service) for key in keys] == [1] * len(keys)

    added = {"firstNodeId": 4, "join": ["holdfast-eu-nodes.eu.svc:7401"]}
    kubelet.apply(render(VALUES, added, release="holdfast-b", namespace="eu"))
    kubelet.wait_until_ready()
    for change in [["promote", "4"], ["promote", "5"], ["replace", "2", "--with=6"]]:
        kubelet.wait(str(change), lambda change=change: cluster.responds("holdfast-b-4", "members", *change))
    kubelet.delete(node, lose_volume=True)
    cluster.assert_replays("holdfast-b-4", "first")
    kubelet.wait("a new key", lambda: cluster.store("holdfast-b-4", "second"))


@pytest.mark.soak
@pytest.mark.parametrize("nodes", [1, 3])
def test_three_regions_and_a_fourth(cluster: Cluster, nodes: int) -> None:
    kubelet = cluster.kubelet
    create_three_regions(cluster, nodes)
    kubelet.replace("holdfast-us-11")
    kubelet.wait_until_ready()
    cluster.assert_replays("holdfast-us-11", "first")
    if nodes > 1:
        kubelet.replace("holdfast-ap-21", lose_volume=True)
        cluster.wait_for_voters("holdfast-ap-22", 22, 23, 1021)
        kubelet.wait_until_ready()
    cluster.assert_replays("holdfast-ap-21", "first")

    numbers = ",".join(str(31 + index) for index in range(nodes))
    cluster.ctl("holdfast-eu-1", "region", "add", "sa", f"--nodes={numbers}", "--actor=ada", "--reason=test")
    added = {"region": "sa", "nodes": nodes, "firstNodeId": 31, "join": ["holdfast-eu-nodes.eu.svc:7401"]}
    kubelet.apply(render(VALUES, added, release="holdfast-sa", namespace="sa"))
    kubelet.wait_until_ready()
    cluster.assert_replays("holdfast-sa-31", "first")
