"""`cargo install` outside the checkout, where `.cargo/config.toml` does not apply. It compiles RocksDB too."""

from pathlib import Path

import pytest

from support import REPOSITORY
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port


@pytest.mark.soak
@pytest.mark.parametrize("source", ["git", "path", "path after make dev"])
def test_the_installed_program_answers_and_has_fast_checksums(
    source: str, processes: Processes, tmp_path: Path, soak_out: Path
) -> None:
    # The clone has the last commit, and lacks the library that scripts/rocksdb has built.
    clone = tmp_path / "clone"
    run(["git", "clone", "--quiet", REPOSITORY, clone])
    environment = {"RUSTFLAGS": "", "HOLDFAST_CACHE": str(tmp_path / "cache")}
    if source == "path after make dev":
        run([clone / "scripts/rocksdb", "--development"], env=environment, seconds=3600)
    origin = ["--git", clone.as_uri(), "holdfast"] if source == "git" else ["--path", str(clone)]
    folders = ["--root", tmp_path / "root", "--target-dir", soak_out / "install"]
    # --path would find the flags in the clone. RUSTFLAGS overrides them, as on many machines, so both share a build.
    run(["cargo", "install", "--locked", *origin, *folders], env=environment, cwd=tmp_path, seconds=3 * 3600)
    assert "rocksdb" not in run(["ldd", tmp_path / "root/bin/holdfast"]).stdout

    address, data = f"127.0.0.1:{free_port()}", tmp_path / "data"
    flags = ["--listen", address, "--health-listen", "127.0.0.1:0", "--data-dir", data]
    node = processes.start("dev", [tmp_path / "root/bin/holdfast", "dev", *flags])
    body = {"tenant": "demo", "key": "order-1", "fingerprint": "aa"}
    wait_until("a grant", lambda: call("POST", f"http://{address}/v1/reserve", body).json().get("outcome") == "granted")
    assert node.stop() == 0
    assert "Fast CRC32 supported: Supported on" in (data / "db/LOG").read_text()
