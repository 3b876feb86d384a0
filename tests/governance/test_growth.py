"""The runbook by which a gateway's embedded store becomes a cluster, command by command."""

import re
import shutil
import textwrap
from pathlib import Path

from support import REPOSITORY
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import Response, call, free_port

# Each machine is a folder and a loopback address. These functions replace what needs root, which
# tests/deploy/test_package.py covers. A node waits for its file `enabled`.
MACHINES = r"""
rooted() { sed -E "s#/(etc|var/lib|srv)/holdfast#$PWD&#g; s#127.0.0.1:7402#127.0.0.${PWD##*-}:$HEALTH#"; }
ssh() (cd "$1"; eval "$(rooted <<< "${*:2}")")
scp() { cp -r "$2" "${3%:}"; }
chown() { :; }
systemctl() { touch enabled; }
holdfast() {
  if [ "$1 $2" != "setup install" ]; then "$PROGRAM" "$@"; return; fi
  cp "$3"/* etc/holdfast
  rooted < "$3/node.toml" > etc/holdfast/node.toml
}
"""
WHEN_ENABLED = ["sh", "-c", 'until [ -e enabled ]; do sleep 0.05; done; exec "$@"', "sh"]


def test_keys_outlast_growth(holdfast: Path, processes: Processes, tmp_path: Path, bank: tuple[int, list[str]]) -> None:
    upstream, received = bank
    page = (REPOSITORY / "docs/operations/make-a-region.md").read_text().replace("10.0.0.", "127.0.0.")
    for written, used in [(7400, free_port()), (7401, free_port()), (9000, upstream)]:
        page = page.replace(f":{written}", f":{used}")
    *_, create, move, promote, settings = map(textwrap.dedent, re.findall(r"```\w+\n(.*?)```", page, re.DOTALL))
    health, port, admin = free_port(), free_port(), f"127.0.0.1:{free_port()}"
    gateway = [holdfast, "gateway", "--listen", f"127.0.0.1:{port}", "--admin-listen", admin]
    first = tmp_path / "machine-1"

    def add_machine(n: int) -> Process:
        root = tmp_path / f"machine-{n}"
        for folder in ["etc/holdfast", "var/lib/holdfast", "srv"]:
            (root / folder).mkdir(0o700, parents=True)
        flags = ["--config", "etc/holdfast/node.toml", "--health-listen", f"127.0.0.{n}:{health}"]
        return processes.start(root.name, [*WHEN_ENABLED, holdfast, "server", *flags], cwd=root)

    def shell(script: str) -> str:
        env = {"PROGRAM": str(holdfast), "HEALTH": str(health)}
        return run(["bash", "-euo", "pipefail", "-c", MACHINES + script], env=env, cwd=tmp_path).stdout

    def charge(key: str) -> Response:
        def attempt() -> Response | None:
            response = call("POST", f"http://127.0.0.1:{port}/v1/charges", {"amount": 1}, {"Idempotency-Key": key})
            return None if response.status == 503 else response

        return wait_until("a gateway with a store", attempt)

    nodes = [add_machine(n) for n in [1, 2, 3]]
    flags = ["--embedded", "--upstream", f"http://127.0.0.1:{upstream}", "--severity", "critical"]
    run([holdfast, "init", "--data-dir", first / "srv/holdfast-data"])
    embedded = processes.start("embedded", [*gateway, *flags, "--data-dir", first / "srv/holdfast-data"])
    store = wait_until("the store's address", lambda: re.search(r"--address (\S+)", embedded.log()))[1]
    store = store.replace(str(first), "")
    paid = [f"order-{at}" for at in range(20)]
    assert [charge(key).status for key in [*paid, "failing-before"]] == [201] * 20 + [500]

    shell(f"store={store}\n{create}")
    embedded.stop()
    assert "order-7" in shell(move + promote)
    shutil.copy(tmp_path / "shop.token", first / "etc/holdfast/gateway.token")
    (first / "gateway.toml").write_text(settings.replace("/etc/", f"{first}/etc/"))
    processes.start("gateway", [*gateway, "--config", first / "gateway.toml"])
    nodes[0].kill()

    assert {charge(key).status for key in [*paid, "new"]} == {201}
    assert charge("failing-after").headers["idempotency-status"] == "unknown"
    assert charge("failing-before").status == 409
    assert received == [*paid, "failing-before", "new", "failing-after"]
