"""The systemd units, read by systemd-analyze. test_package.py runs them."""

import shutil
from pathlib import Path

import pytest

from support import REPOSITORY
from support.needs import need_program
from support.processes import run

UNITS = sorted([*REPOSITORY.glob("deploy/systemd/*"), *REPOSITORY.glob("deploy/gateway/holdfast-gateway.*")])
SERVICES = [unit for unit in UNITS if unit.suffix == ".service"]
# In tenths, on the scale of systemd from 0 to 10. What remains is mostly the network.
MAX_EXPOSURE = 15


def findings(folder: Path, replaced: str = "", by: str = "") -> list[str]:
    """Returns what systemd-analyze reports on copies of the units, in which a text may be replaced."""
    for unit in UNITS:
        text = unit.read_text().replace(replaced, by)
        for program in ["/usr/bin/holdfast", "/usr/local/bin/holdfast", "/bin/kill"]:
            text = text.replace(f"={program} ", f"={shutil.which('true')} ")
        (folder / unit.name).write_text(text)
    verified = run([need_program("systemd-analyze"), "verify", "--man=no", *folder.iterdir()], check=False)
    # An unknown setting is only a warning, and other units of the machine may cause warnings too.
    return [line for line in verified.stderr.splitlines() if verified.returncode != 0 or "holdfast" in line]


def is_hardened(unit: Path) -> bool:
    command = [need_program("systemd-analyze"), "security", "--offline=yes", f"--threshold={MAX_EXPOSURE}", unit]
    return run(command, check=False).returncode == 0


def test_the_units_are_valid(tmp_path: Path) -> None:
    assert findings(tmp_path) == []


def test_a_misspelt_setting_is_found(tmp_path: Path) -> None:
    assert "ProtectSistem" in findings(tmp_path, "ProtectSystem", "ProtectSistem")[0]


@pytest.mark.parametrize("unit", SERVICES, ids=lambda unit: unit.name)
def test_a_service_is_hardened(unit: Path, tmp_path: Path) -> None:
    assert is_hardened(unit)
    weakened = tmp_path / unit.name
    weakened.write_text(unit.read_text().replace("SystemCallFilter=", "#"))
    assert not is_hardened(weakened)


def test_all_services_have_the_same_hardening() -> None:
    blocks = {unit.read_text().split("# The same in all units")[1].split("\n\n")[0].strip() for unit in SERVICES}
    assert len(blocks) == 1
