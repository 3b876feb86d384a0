"""What scheduled backups and restores meet in a deployment: several regions, a node that does not serve, a volume."""

import os
import shutil
from pathlib import Path

import pytest

from nodes import SIGNED, Node, start_server
from support.needs import need_root
from support.processes import Processes, run
from support.web import call
from test_reconcile_regions import start_regions


def age(node: Node) -> str | None:
    lines = call("GET", f"http://{node.address}/metrics").text.splitlines()
    return next((line.split()[1] for line in lines if line.startswith("holdfast_backup_age_seconds ")), None)


def test_several_regions_show_a_backup_that_never_worked(holdfast: Path, processes: Processes, tmp_path: Path) -> None:
    nodes = start_regions(holdfast, processes, tmp_path)
    failing = ["ctl", "backup", "--to", "mistyped://backups"]
    assert nodes[0].run(*failing, check=False).returncode != 0
    assert [age(node) for node in nodes] == ["+Inf", None, None]
    nodes[0].run("ctl", "backup", "--to", tmp_path / "backups")
    nodes[0].run(*failing, check=False)
    assert age(nodes[0]) not in ("+Inf", None)


def test_a_node_that_does_not_serve_passes_the_job_on(node: Node, processes: Processes, tmp_path: Path) -> None:
    full = start_server(node.program, processes, tmp_path / "full", f"--min-free-disk-bytes={1 << 40}")
    if shutil.disk_usage(tmp_path).free >= 1 << 40:
        pytest.skip("no setting makes a disk of this size count as full")
    node.run("ctl", "--address", f"{full.address},{node.address}", "backup", "--to", tmp_path / "backups")
    assert age(node) != "+Inf"


def test_a_backup_is_restored_into_a_directory_of_another_user(node: Node, tmp_path: Path) -> None:
    need_root()
    backup = node.run("ctl", "backup", "--to", tmp_path / "backups").stdout.split()[0]
    node.process.kill()
    volume = tmp_path / "volume"
    (volume / "lost+found").mkdir(parents=True)
    os.chown(volume, 65532, os.getgid())
    volume.chmod(0o2775)
    # Without this capability, root too can change the mode only of what it owns.
    restore = ["setpriv", "--bounding-set=-fowner", "--inh-caps=-fowner", node.program, "restore"]
    run([*restore, "--from", backup, "--data-dir", volume, *SIGNED])
