"""What the chart renders and refuses, without running it."""

import json
import re
import shutil
import subprocess
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from support import REPOSITORY
from support.chart import CHART, Object, find, helm_template, merged, render
from support.needs import need_program
from support.processes import run

PLAIN = REPOSITORY / "deploy/kubernetes"
EXAMPLE: Object = yaml.safe_load((PLAIN / "values.yaml").read_text())
TRIAL: Object = {"image": {"repository": "holdfast"}, "cluster": {"id": "trial"}, "region": "eu", "insecure": True}
SOURCES = [{"ipBlock": {"cidr": "10.0.0.0/8"}}]
EVERY_OPTION = merged(
    EXAMPLE,
    {
        "image": {"tag": "1", "pullSecrets": ["registry"]},
        "settings": {"block_cache_bytes": 1 << 30, "otlp_ratio": 0.5, "log_format": "json"},
        "storage": {"className": "fast"},
        "networkPolicy": {"clients": [], "peers": SOURCES, "monitoring": SOURCES},
        "pod": {
            "labels": {"team": "payments"},
            "annotations": {"owner": "payments"},
            "nodeSelector": {"pool": "stores"},
            "tolerations": [{"key": "stores", "operator": "Exists"}],
            "priorityClassName": "high",
            "securityContext": {"runAsUser": None, "runAsGroup": None, "fsGroup": None},
            "listen": "[::]",
        },
    },
)


def regions(*first_ids: int, **added: object) -> Object:
    names = ["eu", "us", "ap", "sa"]
    entries = [
        {"name": name, "firstNodeId": first, "host": f"node-{{n}}.{name}.example.com"}
        for name, first in zip(names, first_ids, strict=False)
    ]
    values = {"cluster": {"regions": entries}, "backup": {"enabled": False}, "networkPolicy": {"peers": SOURCES}}
    return merged(values, added)


@pytest.fixture(autouse=True)
def _helm() -> None:
    need_program("helm")


def validate(manifests: str, directory: Path, *version: str) -> subprocess.CompletedProcess[str]:
    """Without a version, checks against the newest one."""
    file = directory / "manifests.yaml"
    file.write_text(manifests)
    return run(["kubernetes-validate", "--strict", *version, file], check=False)


def test_lint() -> None:
    run(["helm", "lint", "--strict", "--kube-version=1.31.0", CHART, "--values", PLAIN / "values.yaml"])


@pytest.mark.parametrize("version", [["--kubernetes-version=1.31"], []], ids=["1.31", "newest"])
def test_manifests_are_valid(tmp_path: Path, version: list[str]) -> None:
    objects = render(EXAMPLE) + render(EVERY_OPTION) + render(TRIAL, regions(1, 4, 7), {"cluster": {"create": True}})
    distinct = list({json.dumps(each): each for each in objects}.values())
    done = validate(yaml.safe_dump_all(distinct), tmp_path, *version)
    # An unknown kind is only a warning, so the objects that passed are counted.
    assert (done.returncode, done.stdout.count(" passed for ")) == (0, len(distinct)), done.stdout


def test_a_misspelt_field_of_a_template_fails(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    file = chart / "templates/nodes.yaml"
    file.write_text(file.read_text().replace("readinessProbe", "readynessProbe"))
    done = validate(helm_template(TRIAL, chart=chart).stdout, tmp_path)
    assert done.returncode == 1
    assert "readynessProbe" in done.stdout


REFUSED: list[tuple[Mapping[str, object], str]] = [
    ({"replicas": 5}, "replicas"),
    ({"gateway": {"enabeld": True}}, "enabeld"),
    ({"settings": {"lingerms": 1}}, "lingerms"),
    ({"settings": {"node_id": 1}}, "node_id"),
    ({"networkPolicy": {"clients": [{"podSelector": {"matchLabel": {"a": "b"}}}]}}, "matchLabel"),
    ({"host": "one-name.example.com"}, "host"),
    ({"image": {"repository": ""}}, "set image.repository"),
    ({"region": ""}, "set cluster.id and region"),
    ({"tls": {"secretName": ""}}, "set tls.secretName"),
    ({"settings": {"auth": "observe"}}, "set insecure=true"),
    ({"nodes": 4}, "set an odd number"),
    ({"join": ["a:7401"]}, "set firstNodeId"),
    ({"join": ["a:7401"], "firstNodeId": 4, "cluster": {"create": True}}, "omit cluster.create"),
    ({"gateway": {"config": ""}}, "set gateway.config"),
    ({"gateway": {"tokenSecret": ""}}, "set gateway.tokenSecret"),
    ({"gateway": {"tlsSecret": ""}}, "set gateway.tlsSecret"),
    ({"backup": {"claimName": ""}}, "set backup.claimName"),
    ({"backup": {"tokenSecret": ""}}, "set backup.tokenSecret"),
    ({"podMonitor": {"enabled": True}}, "set networkPolicy.monitoring"),
    (regions(1, 4, 7, backup={"enabled": True}), "several regions cannot be restored from a backup"),
    (regions(1, 4, 7, region="sa"), "set one of these"),
    (regions(1, 4, 7, networkPolicy={"peers": []}), "set networkPolicy.peers"),
    (regions(1, 3, 7), "none may occur twice"),
    (regions(1, 4), "three regions or more"),
    (regions(1, 4, 7, 10), "at most 9 nodes"),
]


@pytest.mark.parametrize(("values", "message"), REFUSED, ids=[message for _, message in REFUSED])
def test_refused_values(values: Mapping[str, object], message: str) -> None:
    done = helm_template(EXAMPLE, values)
    assert done.returncode != 0
    assert message in done.stderr


def test_the_schema_has_only_settings_that_exist() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    reference = (REPOSITORY / "docs/reference/configuration.md").read_text()
    assert set(schema["properties"]["settings"]["properties"]) <= set(re.findall(r"^\| `(\w+)`", reference, re.M))


def test_the_program_accepts_two_regions_and_a_witness(holdfast: Path, tmp_path: Path) -> None:
    values = regions(1, 4, 7, region="ap", cluster={"create": True})
    values["cluster"]["regions"][2]["witness"] = True
    objects = render(TRIAL, values)
    nodes = find(objects, "StatefulSet", "holdfast")["spec"]
    assert (nodes["replicas"], nodes["ordinals"]) == (1, {"start": 7})
    for name, text in find(objects, "ConfigMap", "holdfast")["data"].items():
        (tmp_path / name).write_text(text)
    files = ["--config=node.toml", "--region-file=region.toml", "--data-dir=data"]
    run([holdfast, "server", "--check", "--node-id=7", *files], cwd=tmp_path)


def test_the_values_of_the_guide_are_accepted() -> None:
    guide = (REPOSITORY / "docs/guides/deploy/kubernetes.md").read_text()
    first, additions, several = map(yaml.safe_load, re.findall(r"^```yaml\n(.*?)^```", guide, re.M | re.S))
    render(first, additions)
    render(first, several)


def test_the_chart_has_the_version_of_the_program(holdfast: Path) -> None:
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    assert version in run([holdfast, "--version"]).stdout.split()


def test_plain_manifests_are_current(tmp_path: Path) -> None:
    run([PLAIN / "render", tmp_path])
    committed = {file.name: file.read_text() for file in PLAIN.glob("*.yaml") if file.name != "values.yaml"}
    assert committed == {file.name: file.read_text() for file in tmp_path.iterdir()}, "run `make manifests`"


def test_pods_are_restricted_and_get_secrets_as_files() -> None:
    objects = render(EXAMPLE)
    pods = {
        "node": find(objects, "StatefulSet", "holdfast")["spec"]["template"]["spec"],
        "gateway": find(objects, "Deployment", "holdfast-gateway")["spec"]["template"]["spec"],
        "backup": find(objects, "CronJob", "holdfast-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"],
    }
    for component, pod in pods.items():
        assert (pod["automountServiceAccountToken"], pod["enableServiceLinks"]) == (False, False)
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["containers"][0]["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert "secret" not in json.dumps(pod["containers"]).lower()
        secrets = {each["secret"]["secretName"]: each["secret"] for each in pod["volumes"] if "secret" in each}
        keys = [item["key"] for item in secrets["holdfast-tls"]["items"]]
        assert ("tls.key" in keys) == (component == "node"), "the key of the nodes admits to the peer port"


def test_an_empty_list_of_sources_admits_none() -> None:
    objects = render(EXAMPLE, {"networkPolicy": {"clients": []}})
    rules = find(objects, "NetworkPolicy", "holdfast")["spec"]["ingress"]
    pods = {"holdfast/cluster": "payments"}
    nodes = pods | {"app.kubernetes.io/component": "node"}
    assert rules == [
        {"ports": [{"port": 7400}], "from": [{"podSelector": {"matchLabels": pods}}]},
        {"ports": [{"port": 7401}], "from": [{"podSelector": {"matchLabels": nodes}}]},
    ]
    assert "ingress" not in find(objects, "NetworkPolicy", "holdfast-gateway")["spec"]


def test_the_number_of_nodes_is_in_an_immutable_field() -> None:
    def claims(values: Object) -> object:
        return find(render(TRIAL, values), "StatefulSet", "holdfast")["spec"]["volumeClaimTemplates"]

    assert claims({}) != claims({"nodes": 5})
    assert claims({}) == claims({"image": {"tag": "2"}, "cluster": {"create": True}, "pod": {"labels": {"a": "b"}}})


def test_the_pod_monitor_names_the_jobs_of_the_alerts() -> None:
    objects = render(EVERY_OPTION, {"podMonitor": {"enabled": True, "labels": {"release": "prometheus"}}})
    monitor = find(objects, "PodMonitor", "holdfast")
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    jobs = [rule["replacement"] for rule in endpoint["relabelings"] if rule.get("targetLabel") == "job"]
    assert jobs == ["holdfast", "holdfast-gateway"]
