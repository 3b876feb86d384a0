"""What the chart renders and refuses, without running it."""

import json
import re
import shutil
import subprocess
import tomllib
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
BUCKET: Object = {"backup": {"claimName": "", "url": "s3://backups/eu #1", "envSecret": "s3"}}
SOURCES = [{"ipBlock": {"cidr": "10.0.0.0/8"}}]
EVERY_OPTION = merged(
    EXAMPLE,
    {
        "image": {"tag": "1", "pullSecrets": ["registry"], "pullPolicy": "Always"},
        "commonLabels": {"cost-centre": "4711"},
        "service": {"type": "LoadBalancer", "annotations": {"of": "holdfast"}},
        "headlessService": {"annotations": {"of": "holdfast-nodes"}},
        "gateway": {"service": {"type": "NodePort", "annotations": {"of": "holdfast-gateway"}}},
        "settings": {"block_cache_bytes": 1 << 30, "otlp_ratio": 0.5, "log_format": "json"},
        "tls": {"caConfigMap": "holdfast-ca"},
        "checksSecret": "holdfast-checks",
        "manualUpdates": True,
        "nodes": 5,
        "storage": {"className": "fast"},
        "networkPolicy": {"clients": [], "peers": SOURCES, "monitoring": SOURCES},
        "pod": {
            "labels": {"team": "payments"},
            "annotations": {"owner": "payments"},
            "nodeSelector": {"pool": "stores"},
            "affinity": {"podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "a"}]}},
            "tolerations": [{"key": "stores", "operator": "Exists"}],
            "priorityClassName": "high",
            "serviceAccountName": "stores",
            "env": [{"name": "MACHINE", "valueFrom": {"fieldRef": {"fieldPath": "status.hostIP"}}}],
            "volumes": [{"name": "added", "emptyDir": {}}],
            "volumeMounts": [{"name": "added", "mountPath": "/added"}],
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


def pods_of(objects: list[Object]) -> dict[str, Object]:
    return {
        "node": find(objects, "StatefulSet", "holdfast")["spec"]["template"]["spec"],
        "gateway": find(objects, "Deployment", "holdfast-gateway")["spec"]["template"]["spec"],
        "backup": find(objects, "CronJob", "holdfast-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"],
    }


@pytest.fixture(autouse=True)
def _helm() -> None:
    need_program("helm")


def validate(manifests: str, directory: Path, *version: str) -> subprocess.CompletedProcess[str]:
    """Without a version, checks against the newest one."""
    file = directory / "manifests.yaml"
    file.write_text(manifests)
    return run(["kubernetes-validate", "--strict", *version, file], check=False)


def test_backups_to_a_bucket_need_no_volume(tmp_path: Path) -> None:
    objects = render(EXAMPLE, BUCKET, {"rootKeySecret": "root-key"})
    pod = pods_of(objects)["backup"]
    assert "--to=s3://backups/eu #1" in pod["containers"][0]["args"]
    assert pod["containers"][0]["envFrom"] == [{"secretRef": {"name": "s3"}}]
    assert "backups" not in [each["name"] for each in pod["volumes"] + pod["containers"][0]["volumeMounts"]]
    assert validate(yaml.safe_dump(find(objects, "CronJob", "holdfast-backup")), tmp_path).returncode == 0


def test_backups_to_a_bucket_need_a_root_key_or_insecure() -> None:
    variable = {"pod": {"env": [{"name": "HOLDFAST_ROOT_KEY_FILE", "value": "/mounted/root.key"}]}}
    # A key that only the job has encrypts nothing.
    for refused in [dict[str, object](), {"backup": variable}]:
        assert "unencrypted: set rootKeySecret" in helm_template(EXAMPLE, BUCKET, refused).stderr
    for values in [{"rootKeySecret": "key"}, {"settings": {"root_key_command": "key"}}, variable, {"insecure": True}]:
        render(EXAMPLE, BUCKET, values)


def test_the_backup_job_has_its_own_speed_deadline_and_identity() -> None:
    for speed in ["200MiB", 200_000_000]:
        own = {"maxSpeed": speed, "deadlineSeconds": 1_000_000, "pod": {"serviceAccountName": "bucket"}}
        objects = render(EVERY_OPTION, {"backup": own})
        job, pods = find(objects, "CronJob", "holdfast-backup")["spec"]["jobTemplate"]["spec"], pods_of(objects)
        assert job["activeDeadlineSeconds"] == 1_000_000
        assert f"--max-speed={speed}" in pods["backup"]["containers"][0]["args"]
        assert [pod["serviceAccountName"] for pod in pods.values()] == ["stores", "stores", "bucket"]


def test_the_backup_job_tries_the_nodes_in_order() -> None:
    nodes = "".join(f"https://holdfast-{n}.holdfast-nodes.holdfast.svc:7400," for n in (4, 5, 6))
    pod = pods_of(render(EXAMPLE, regions(1, 4, 7, region="us", backup={"enabled": True})))
    assert f"--address={nodes}https://holdfast.holdfast.svc:7400" in pod["backup"]["containers"][0]["args"]


@pytest.mark.parametrize("shape", [{}, regions(1, 4, 7, region="us", backup={"enabled": True})], ids=["one", "three"])
def test_a_restored_node_is_alone(shape: Object) -> None:
    objects = render(EXAMPLE, shape, {"restore": {"node": 1005}})
    nodes = find(objects, "StatefulSet", "holdfast")["spec"]
    assert (nodes["replicas"], nodes["ordinals"]) == (1, {"start": 5})
    assert "elsewhere" not in find(objects, "ConfigMap", "holdfast-gateway")["data"]["gateway.toml"]


def test_lint() -> None:
    run(["helm", "lint", "--strict", "--kube-version=1.31.0", CHART, "--values", PLAIN / "values.yaml"])


@pytest.mark.parametrize("version", [["--kubernetes-version=1.31"], []], ids=["1.31", "newest"])
def test_manifests_are_valid(tmp_path: Path, version: list[str]) -> None:
    objects = render(EXAMPLE) + render(EVERY_OPTION) + render(TRIAL, regions(1, 4, 7))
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
    ({"insecure": True, "tls": {"secretName": "", "caConfigMap": "ca"}}, "set tls.secretName too"),
    ({"settings": {"tls_client_ca": "/ca.crt"}}, "the gateway and the backup job have none"),
    ({"pod": {"env": [{"name": "HOLDFAST_NODE_ID", "value": "1"}]}}, "whose value the chart chooses"),
    ({"cluster": {"homes": ["us"]}}, "lacks the region eu"),
    ({"nodes": 4}, "set an odd number"),
    ({"join": ["a:7401"]}, "set firstNodeId"),
    ({"restore": {"node": 2}, "join": ["a:7401"]}, "starts a restored node alone"),
    ({"restore": {"node": 2}, "join": ["a:7401"], "firstNodeId": 4}, "omit restore"),
    ({"gateway": {"config": ""}}, "set gateway.config"),
    ({"gateway": {"tokenSecret": ""}}, "set gateway.tokenSecret"),
    ({"gateway": {"tlsSecret": ""}}, "set gateway.tlsSecret"),
    ({"backup": {"claimName": ""}}, "set backup.claimName"),
    ({"backup": {"url": "s3://backups/eu"}}, "or else backup.url"),
    ({"backup": {"tokenSecret": ""}}, "set backup.tokenSecret"),
    ({"backup": {"maxSpeed": "200MB"}}, "maxSpeed"),
    ({"podMonitor": {"enabled": True}}, "set networkPolicy.monitoring"),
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


def test_every_setting_is_in_the_schema_or_set_by_the_chart(holdfast: Path) -> None:
    flags = re.findall(r"^ +--([a-z-]+)", run([holdfast, "server", "--help"]).stdout, re.M)
    # These two flags are no settings. A setting that the chart must not offer is named here too.
    settings = {flag.replace("-", "_") for flag in flags} - {"config", "check"}
    schema = json.loads((CHART / "values.schema.json").read_text())
    offered = set(schema["properties"]["settings"]["properties"])
    created = render(EXAMPLE, {"cluster": {"homes": ["eu", "us"]}})
    files = [*find(created, "ConfigMap", "holdfast")["data"].values()]
    issuers = {"issuers": {"k8s": {"url": "https://127.0.0.1:1", "audience": "holdfast"}}}
    secrets = {"rootKeySecret": "k", "checksSecret": "c"}
    files.append(find(render(EXAMPLE, issuers, secrets), "ConfigMap", "holdfast")["data"]["node.toml"])
    written = {name for file in files for name in tomllib.loads(file)}
    variables = pods_of(created)["node"]["containers"][0]["env"]
    written |= {each["name"].removeprefix("HOLDFAST_").lower() for each in variables}
    assert settings - written - offered == set()
    assert offered - settings == set()


@pytest.mark.parametrize("value", ["rootKeySecret", "checksSecret"])
def test_only_nodes_get_the_root_key_and_the_secrets_of_checks(value: str) -> None:
    pods = pods_of(render(EVERY_OPTION, {value: "the-secret"}))
    assert [name for name, pod in pods.items() if "the-secret" in json.dumps(pod)] == ["node"]


def test_all_pods_get_further_variables_volumes_and_a_service_account() -> None:
    added = EVERY_OPTION["pod"]
    for pod in pods_of(render(EVERY_OPTION)).values():
        (container,) = pod["containers"]
        assert (pod["serviceAccountName"], pod["volumes"][-1:]) == ("stores", added["volumes"])
        assert (container["env"][-1:], container["volumeMounts"][-1:]) == (added["env"], added["volumeMounts"])


def test_the_program_accepts_two_regions_and_a_witness(holdfast: Path, tmp_path: Path) -> None:
    values = regions(1, 4, 7, region="ap")
    values["cluster"]["regions"][2]["witness"] = True
    console = {"console": "read", "console_hosts": ["holdfast.example.com"]}
    objects = render(TRIAL, values, {"cluster": {"homes": ["eu", "us", "sa"]}, "settings": console})
    nodes = find(objects, "StatefulSet", "holdfast")["spec"]
    assert (nodes["replicas"], nodes["ordinals"]) == (1, {"start": 7})
    for name, text in find(objects, "ConfigMap", "holdfast")["data"].items():
        (tmp_path / name).write_text(text)
    files = ["--config=node.toml", "--region-file=region.toml", "--data-dir=data"]
    run([holdfast, "server", "--check", "--node-id=7", *files], cwd=tmp_path)


def test_nodes_get_the_issuers_and_the_gateway_a_token_of_its_account(holdfast: Path, tmp_path: Path) -> None:
    issuer = {"url": "https://127.0.0.1:1", "audience": "holdfast"}
    issuers = {"issuers": {"k8s": issuer, "company": {**issuer, "login": True, "scopes": ["email", "groups"]}}}
    gateway = {"gateway": {"tokenSecret": "", "tokenAudience": "holdfast"}, "pod": {"serviceAccountName": "store"}}
    assert "needs issuers" in helm_template(EXAMPLE, gateway).stderr
    pod = find(render(EXAMPLE, gateway, issuers), "Deployment", "holdfast-gateway")["spec"]["template"]["spec"]
    (volume,) = (each for each in pod["volumes"] if each["name"] == "token")
    assert volume["projected"]["sources"][0]["serviceAccountToken"]["audience"] == "holdfast"

    objects, changed = render(TRIAL, issuers), render(TRIAL, issuers, {"issuers": {"k8s": {"audience": "other"}}})
    assert find(objects, "StatefulSet", "holdfast") != find(changed, "StatefulSet", "holdfast"), "the nodes restart"
    for name, text in find(objects, "ConfigMap", "holdfast")["data"].items():
        (tmp_path / name).write_text(text.replace("/etc/holdfast/settings/", ""))
    assert tomllib.loads((tmp_path / "issuers.toml").read_text()) == issuers["issuers"]
    addresses = ["--advertise=127.0.0.1:7400", "--peer-advertise=127.0.0.1:7401"]
    run([holdfast, "server", "--check", "--node-id=1", "--config=node.toml", "--data-dir=d", *addresses], cwd=tmp_path)


def test_a_gateway_knows_the_other_regions_unless_its_settings_name_nodes() -> None:
    def elsewhere(values: Object, lines: str = "") -> list[str] | None:
        objects = render(EXAMPLE, values, {"gateway": {"config": lines + "\n[[route]]"}})
        return tomllib.loads(find(objects, "ConfigMap", "holdfast-gateway")["data"]["gateway.toml"]).get("elsewhere")

    three = regions(1, 4, 7, region="us")
    eu = [f"node-{n}.eu.example.com:7400" for n in (1, 2, 3)]
    others = eu + [f"node-{n}.ap.example.com:7400" for n in (7, 8, 9)]
    for lines in ["", "# elsewhere = []", "move_to = { elsewhere = [] }", "[move_to]\nelsewhere = []"]:
        assert elsewhere(three, lines) == others
    assert elsewhere(three, "tenant = 'shop'\n  'elsewhere'=[\n'a:1']") == ["a:1"]
    assert elsewhere(three, "elsewhere = []") == []
    assert elsewhere({}) is None
    three["cluster"]["regions"][2]["witness"] = True
    assert elsewhere(three) == eu


@pytest.mark.parametrize(
    ("config", "stop_s"),
    [
        ("[[route]]", 60 + 10),
        ('[[route]]\nupstream_timeout = "5m"\n[[route]]\nupstream_timeout = "90s"', 300 + 10),
        ("route = [{ 'upstream_timeout'='1h' }] # [[route]]", 3600 + 10),
        ('drain = "1d"\nsettle = "200500ms"\n[[route]]', 86400 + 201),
        ('drain = "0900s"\n[[route]]\nupstream_timeout = "2m"', 900 + 10),
    ],
)
def test_a_gateway_is_not_killed_before_its_requests_have_ended(config: str, stop_s: int) -> None:
    pod = pods_of(render(EXAMPLE, {"gateway": {"config": config}}))["gateway"]
    stop_s += pod["containers"][0]["lifecycle"]["preStop"]["sleep"]["seconds"]
    assert stop_s + 2 < pod["terminationGracePeriodSeconds"] < stop_s + 60


def test_the_values_of_the_guide_can_be_used_as_printed(tmp_path: Path) -> None:
    guide = (REPOSITORY / "docs/guides/deploy/kubernetes.md").read_text()
    first, appended, several = re.findall(r"^```yaml\n(.*?)^```", guide, re.M | re.S)
    file = tmp_path / "values.yaml"
    for text, flags in [(first, []), (first + appended, []), (several, ["--set=region=us"])]:
        keys = re.findall(r"^\w+(?=:)", text, re.M)
        assert len(keys) == len(set(keys)), "a repeated key silently replaces the earlier one"
        file.write_text(text)
        done = run(["helm", "template", "holdfast", CHART, "--kube-version=1.31.0", "--values", file, *flags])
        objects = [each for each in yaml.safe_load_all(done.stdout) if each]
        api, *_ = find(objects, "NetworkPolicy", "holdfast")["spec"]["ingress"]
        assert {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "shop"}}} in api["from"]


def test_the_chart_has_the_version_of_the_program(holdfast: Path) -> None:
    version = yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"]
    assert version in run([holdfast, "--version"]).stdout.split()


def test_plain_manifests_are_current(tmp_path: Path) -> None:
    run([PLAIN / "render", tmp_path])
    committed = {file.name: file.read_text() for file in PLAIN.glob("*.yaml") if file.name != "values.yaml"}
    assert committed == {file.name: file.read_text() for file in tmp_path.iterdir()}, "run `make manifests`"


def test_pods_are_restricted_and_get_secrets_as_files() -> None:
    for component, pod in pods_of(render(EXAMPLE)).items():
        assert (pod["automountServiceAccountToken"], pod["enableServiceLinks"]) == (False, False)
        assert pod["securityContext"]["runAsNonRoot"]
        assert pod["securityContext"]["seccompProfile"] == {"type": "RuntimeDefault"}
        assert pod["containers"][0]["securityContext"] == {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
        }
        assert "secret" not in json.dumps(pod["containers"]).lower()
        (volume,) = (each for each in pod["volumes"] if "holdfast-tls" in json.dumps(each))
        keys = [item["key"] for source in volume["projected"]["sources"] for item in source["secret"]["items"]]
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

    default = claims({})
    assert default not in [claims({"nodes": 5}), claims({"cluster": {"homes": ["eu", "us"]}})]
    assert default == claims({"image": {"tag": "2"}, "pod": {"labels": {"a": "b"}}})


def test_the_pod_monitor_names_the_jobs_of_the_alerts() -> None:
    objects = render(EVERY_OPTION, {"podMonitor": {"enabled": True, "labels": {"release": "prometheus"}}})
    monitor = find(objects, "PodMonitor", "holdfast")
    assert monitor["metadata"]["labels"]["release"] == "prometheus"
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    jobs = [rule["replacement"] for rule in endpoint["relabelings"] if rule.get("targetLabel") == "job"]
    assert jobs == ["holdfast", "holdfast-gateway"]
    assert [rule["targetLabel"] for rule in endpoint["metricRelabelings"]] == ["backups"]


def test_services_have_their_own_type_and_annotations() -> None:
    objects = render(EVERY_OPTION)
    for name, kind in {"holdfast": "LoadBalancer", "holdfast-nodes": None, "holdfast-gateway": "NodePort"}.items():
        service = find(objects, "Service", name)
        assert (service["spec"].get("type"), service["metadata"]["annotations"]) == (kind, {"of": name})
    assert "not authenticated" in helm_template(TRIAL, {"service": {"type": "LoadBalancer"}}).stderr


def test_common_labels_change_no_immutable_field() -> None:
    before, after = render(EXAMPLE), render(EXAMPLE, {"commonLabels": {"cost-centre": "4711"}})
    for old, new in zip(before, after, strict=True):
        for labelled in [new, new.get("spec", {}).get("template", new)]:
            assert labelled["metadata"]["labels"]["cost-centre"] == "4711"
        for field in ["selector", "volumeClaimTemplates"]:
            assert old.get("spec", {}).get(field) == new.get("spec", {}).get(field)
    assert "commonLabels" in helm_template(EXAMPLE, {"commonLabels": {"holdfast/region": "us"}}).stderr


def test_a_field_of_the_gateways_pod_replaces_the_common_one() -> None:
    pods = pods_of(render(EVERY_OPTION, {"gateway": {"pod": {"nodeSelector": {"tier": "edge"}, "tolerations": []}}}))
    for name, pod in pods.items():
        expected = ({"tier": "edge"}, False) if name == "gateway" else ({"pool": "stores"}, True)
        assert (pod["nodeSelector"], "tolerations" in pod) == expected
        assert (pod["affinity"], pod["containers"][0]["imagePullPolicy"]) == (EVERY_OPTION["pod"]["affinity"], "Always")


def test_the_chart_is_a_dependency_with_a_condition(tmp_path: Path) -> None:
    shutil.copytree(CHART, tmp_path / "charts/holdfast")
    dependency = {"name": "holdfast", "version": "*", "condition": "holdfast.enabled"}
    parent = {"apiVersion": "v2", "name": "shop", "version": "1.0.0", "dependencies": [dependency]}
    (tmp_path / "Chart.yaml").write_text(yaml.safe_dump(parent))
    assert render({"holdfast": {**EXAMPLE, "enabled": True}}, chart=tmp_path) == render(EXAMPLE)
    assert render({"holdfast": {"enabled": False}}, chart=tmp_path) == []


def test_an_upgrade_may_reuse_values_without_the_newer_ones(tmp_path: Path) -> None:
    chart = shutil.copytree(CHART, tmp_path / "chart")
    values = yaml.safe_load((chart / "values.yaml").read_text())
    del values["commonLabels"], values["service"], values["headlessService"], values["image"]["pullPolicy"]
    del values["gateway"]["service"], values["gateway"]["pod"], values["pod"]["affinity"]
    del values["backup"]["maxSpeed"], values["backup"]["deadlineSeconds"], values["backup"]["pod"], values["restore"]
    (chart / "values.yaml").write_text(yaml.safe_dump(values))
    assert render(EXAMPLE, chart=chart) == render(EXAMPLE)
