"""Which RocksDB `scripts/rocksdb` chooses, and that the one for development is never packed."""

import shutil
from pathlib import Path

import pytest

from support import REPOSITORY
from support.processes import run

PROGRAM = """#include <stdio.h>
void *rocksdb_options_create(void);
int main(void) { return !rocksdb_options_create() || puts("holdfast 0.8.0") < 0; }
"""

pytestmark = pytest.mark.skipif(
    not any(map(shutil.which, ["micromamba", "mamba", "conda"])), reason="without conda, RocksDB is always compiled"
)


def choose(clone: Path) -> dict[str, str]:
    """Runs the script for a development build, and returns the variables that it sets for cargo."""
    run([clone / "scripts/rocksdb", "--development"], env={"HOLDFAST_CACHE": str(clone / "cache")}, seconds=600)
    lines = (line.partition(" = ") for line in (clone / ".cargo/rocksdb.toml").read_text().splitlines())
    return {name: value.strip('"') for name, _, value in lines if value}


def test_the_library_of_conda_forge_is_for_development_only(tmp_path: Path) -> None:
    for folder in ("scripts", ".cargo"):
        (tmp_path / folder).mkdir()
    for file in ("scripts/rocksdb", "Cargo.lock"):
        shutil.copy(REPOSITORY / file, tmp_path / file)
    chosen = choose(tmp_path)

    program = tmp_path / "holdfast"
    (tmp_path / "main.c").write_text(PROGRAM)
    run(["cc", tmp_path / "main.c", "-o", program, "-L", chosen["HOLDFAST_DEVELOPMENT_ROCKSDB"], "-lrocksdb"])
    assert run([program]).stdout == "holdfast 0.8.0\n"
    for script in ("image", "deb"):
        packed = run([REPOSITORY / "scripts" / script, program, tmp_path / "packed"], check=False)
        assert packed.returncode == 1
        assert "the RocksDB of conda-forge" in packed.stderr

    ours = Path(chosen["ROCKSDB_LIB_DIR"])
    ours.mkdir()
    (ours / "librocksdb.a").touch()
    assert choose(tmp_path) == {"ROCKSDB_LIB_DIR": str(ours), "ROCKSDB_STATIC": "1"}
