"""Runs every query of the dashboards against a Prometheus that has scraped `holdfast demo`.

The demo has no gateway, no quota, no backup and no region of several nodes. So a gateway with the sample service of
compose.yaml calls its nodes, a tenant gets a quota, and a second cluster runs beside it.
"""

import json
import math
import re
import sys
import time
import tomllib
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from support import REPOSITORY, panels
from support.dashboards import LEGEND_LABEL, NAMES, View, load
from support.needs import need_program
from support.processes import Processes, run
from support.prometheus import Prometheus, QueryError
from support.waiting import wait_until
from support.web import call, free_port

SAMPLE = REPOSITORY / "deploy/compose"
# The panels that have data only in the second cluster.
NOT_IN_DEMO = {"Age of the last good backup", "Replication lag, in log entries"}


def free_address() -> str:
    return f"127.0.0.1:{free_port()}"


def ctl(holdfast: Path, node: str, *arguments: str) -> None:
    """Repeats a command while it exits with 3, as it does during an election."""

    def is_done() -> bool:
        done = run([holdfast, "ctl", "--address", f"http://{node}", *arguments], check=False)
        assert done.returncode in (0, 3), done.stderr
        return done.returncode == 0

    wait_until(f"holdfast ctl {arguments[0]}", is_done)


def start_single_region(processes: Processes, holdfast: Path, folder: Path) -> list[str]:
    """Starts the cluster `single`, of three nodes, and returns their addresses."""
    addresses = [free_address() for _ in range(3)]
    text = 'cluster_id = "single"\nregion = "eu"\npartitions = 4\n'
    for number, address in enumerate(addresses, 1):
        text += f'[[node]]\nid = {number}\napi = "{address}"\npeer = "{free_address()}"\n'
    (folder / "single.toml").write_text(text)
    run([holdfast, "init", "--data-dir", folder / "single-1"])
    for number in "123":
        flags = ["--region-file", "single.toml", "--node-id", number, "--data-dir", f"single-{number}"]
        processes.start("node", [holdfast, "server", *flags, "--health-listen", "127.0.0.1:0"], cwd=folder)
    wait_until("the second cluster", lambda: all(call("GET", f"http://{at}/healthz").status == 200 for at in addresses))
    return addresses


def start_gateway(processes: Processes, holdfast: Path, folder: Path, node: str, admin: str) -> None:
    listen, port, config = free_address(), free_port(), folder / "gateway.toml"
    route = f'path = "/{{*rest}}"\nupstream = ["http://127.0.0.1:{port}"]\nendpoint_by_path = true\n'
    config.write_text(f'nodes = ["{node}"]\ntenant = "us"\n[[route]]\n{route}')
    processes.start("payments", [sys.executable, SAMPLE / "payments.py", "127.0.0.1", str(port)])
    processes.start("gateway", [holdfast, "gateway", "--config", config, "--listen", listen, "--admin-listen", admin])
    processes.start("customers", [sys.executable, SAMPLE / "customers.py", listen])


def start_prometheus(processes: Processes, folder: Path, jobs: dict[str, list[str]]) -> Prometheus:
    scrapes = [{"job_name": job, "static_configs": [{"targets": targets}]} for job, targets in jobs.items()]
    config = {"global": {"scrape_interval": "1s"}, "scrape_configs": scrapes}
    (folder / "prometheus.yml").write_text(json.dumps(config))
    address = free_address()
    flags = ["--config.file=prometheus.yml", "--storage.tsdb.path=prometheus", f"--web.listen-address={address}"]
    processes.start("prometheus", ["prometheus", *flags], cwd=folder)
    return Prometheus(f"http://{address}")


@pytest.fixture(scope="module")
def view(holdfast: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[View]:
    """The demo from its first order until the killed region has returned."""
    need_program("prometheus")
    folder = tmp_path_factory.mktemp("dashboards")
    with Processes(folder / "logs") as processes:
        single = start_single_region(processes, holdfast, folder)
        demo = processes.start("demo", [holdfast, "demo", "--rate", "6"], {"TMPDIR": str(folder)})

        def wait_for_line(line: str) -> None:
            wait_until(f"the demo to print {line!r}", lambda: line in demo.log() or not demo.running)
            assert line in demo.log(), demo.log()

        text = wait_until("the demo's region file", lambda: "".join(map(Path.read_text, folder.glob("*/regions.toml"))))
        nodes = {node["region"]: node["api"] for node in tomllib.loads(text)["node"]}
        admin = free_address()
        prometheus = start_prometheus(processes, folder, {"holdfast": [*nodes.values(), *single], "gateway": [admin]})
        wait_for_line("customers place")
        start = time.time()
        start_gateway(processes, holdfast, folder, nodes["us"], admin)
        ctl(holdfast, nodes["us"], "tenant", "set", "us", "--max-keys=2000", "--max-bytes=1MiB", "--reason=a test")
        (folder / "backups").mkdir()
        ctl(holdfast, single[0], "backup", "--to", str(folder / "backups"))
        wait_for_line("no more orders")
        killed = time.time()
        demo.kill()
        # A failed scrape leaves a node without current values, from the time at which that scrape began.
        up = f'up{{instance="{nodes["us"]}"}}'
        wait_until("a later scrape", lambda: prometheus.instant(f"timestamp({up}) > {killed}"))
        end, _ = prometheus.range(f"{up} == 1", start, killed)[0].points[-1]
        yield View(prometheus, start, end, {"cluster": "demo", "region": "us"})


def problems(dashboard: Any, view: View) -> Iterator[str]:
    """Yields the queries that are refused, return no number, or lack a label that their legend shows."""
    for panel in dashboard["panels"]:
        scope = replace(view, chosen={"cluster": "single"}) if panel["title"] in NOT_IN_DEMO else view
        variables = scope.variables(dashboard)
        for target in panel["targets"]:
            name = f"{panel['title']} ({target['refId']})"
            try:
                found = scope.run(target, variables)
            except QueryError as error:
                yield f"{name}: refused: {error}"
                continue
            if not any(math.isfinite(value) for series in found for _, value in series.points):
                yield f"{name}: no data"
            for label in LEGEND_LABEL.findall(target.get("legendFormat", "")):
                if any(label not in series.labels for series in found):
                    yield f"{name}: no label {label}"


def values(view: View, name: str, title: str) -> list[float]:
    dashboard = load(name)
    (panel,) = (panel for panel in dashboard["panels"] if panel["title"] == title)
    return [value for series in view.run(panel["targets"][0], view.variables(dashboard)) for _, value in series.points]


@pytest.mark.parametrize("name", NAMES)
def test_panels_have_units_descriptions_and_existing_runbooks(name: str) -> None:
    for panel in load(name)["panels"]:
        assert panel["fieldConfig"]["defaults"]["unit"]
        assert panel["description"]
        for page in re.findall(r"docs/\S+\.md", panel["description"]):
            assert (REPOSITORY / page).is_file()


@pytest.mark.parametrize("name", NAMES)
def test_every_query_returns_data(view: View, name: str) -> None:
    assert list(problems(load(name), view)) == []


@pytest.mark.parametrize(
    ("right", "wrong", "problem"),
    [
        ("holdfast_partition_serving", "holdfast_partitions_serving", "Stopped partitions (A): no data"),
        ("definite=", "certain=", "Failures (A): no data"),
        ("by (outcome)", "by (result)", "Outcomes of Reserve (A): no label outcome"),
        ("clamp_max(", "clamp_top(", "Age of the last good backup (A): refused"),
    ],
)
def test_planted_query_is_found(view: View, right: str, wrong: str, problem: str) -> None:
    planted = json.loads(json.dumps(load("region")).replace(right, wrong))
    assert any(found.startswith(problem) for found in problems(planted, view))


def test_panels_show_what_happened(view: View) -> None:
    assert values(view, "duplicates", "Duplicates prevented")[0] > 0
    assert 0 < values(view, "duplicates", "Retry success after a timeout")[0] <= 1
    assert max(values(view, "regions", "Calls for keys in doubt")) > 0
    assert values(view, "regions", "Homes with keys in doubt") == [0]
    # Both clusters have a region `eu`.
    assert max(values(replace(view, chosen={"cluster": "demo", "region": "eu"}), "region", "Nodes up")) <= 1
    single = replace(view, chosen={"cluster": "single"})
    assert values(single, "region", "Nodes up")[0] > 1
    assert values(single, "region", "Age of the last good backup")[0] <= view.end - view.start


@pytest.mark.soak
def test_draw_the_dashboards(view: View, soak_out: Path) -> None:
    for name in NAMES:
        (soak_out / f"dashboard-{name}.svg").write_text(panels.draw(load(name), view))
    single = replace(view, chosen={"cluster": "single"})
    (soak_out / "dashboard-region-of-three.svg").write_text(panels.draw(load("region"), single))
