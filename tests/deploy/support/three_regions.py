"""The nine machines of the guide for three regions, and what an operator or a failure does to them."""

import dataclasses
import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from support.guides import LOGIN, READY, shell_blocks
from support.machines import Machine, Workstation
from support.network import Host
from support.processes import Processes, run
from support.s3 import start_s3
from support.waiting import wait_until

ADDRESSES = [f"10.{(number - 1) // 3}.0.{number}" for number in range(1, 10)]
_CTL = "holdfast ctl --address unix:/var/lib/holdfast/admin.sock"
#: Without these, each node would count on a quarter of the memory that all nine share.
_SMALL_CACHES = f"[Service]\nEnvironment=HOLDFAST_BLOCK_CACHE_BYTES={128 << 20} HOLDFAST_WRITE_BUFFER_BYTES={96 << 20}"
_STOCK_PARTS = 8
_STOCK_BODY_KIB = 32


@dataclasses.dataclass(frozen=True)
class ThreeRegions:
    workstation: Workstation
    hosts: list[Host]

    def machine(self, number: int) -> Machine:
        return self.workstation.machines[number - 1]

    def create(self, program: Path) -> None:
        for machine in self.workstation.machines:
            machine.write("etc/systemd/system/holdfast.service.d/caches.conf", _SMALL_CACHES)
            machine.run("systemctl daemon-reload")
        dataclasses.replace(self.workstation, holdfast=program).run(
            "".join(shell_blocks("guides/deploy/three-regions.md"))
        )

    def fill(self, program: Path, mib: int, retention_step_s: int) -> None:
        """Stores responses in all regions. Each part has a shorter retention, so that they expire one after another."""
        policies = "".join(
            f'[policy.stock-{part}]\nendpoints = ["*"]\ntenants = ["stock-{part}"]\nseverity = "high"\n'
            f'retention = "{(_STOCK_PARTS - part) * retention_step_s}s"\n'
            for part in range(_STOCK_PARTS)
        )
        (self.workstation.folder / "stock.toml").write_text(policies)
        keys = mib * 1024 // _STOCK_BODY_KIB // _STOCK_PARTS
        load = f"--session --cycles {keys} --body-bytes {_STOCK_BODY_KIB << 10} --concurrency 32 --attempts 16"
        lines = [f"holdfast ctl tenant create stock-{part} --reason stock" for part in range(_STOCK_PARTS)]
        lines.append("holdfast ctl policy apply policies.toml stock.toml --shorten --reason stock")
        for part in range(_STOCK_PARTS):
            target = f"--target https://{ADDRESSES[part % 3 * 3]}:7400 --tenant stock-{part}"
            lines.append(f"holdfast bench {load} --warmup 0s --replay-share 0 {target}")
        dataclasses.replace(self.workstation, holdfast=program).run(LOGIN + "\n".join(lines), seconds=3600)

    def client_settings(self) -> dict[str, object]:
        """The nodes and credentials of a service in `eu`."""
        nodes = [f"https://{address}:7400" for address in ADDRESSES]
        folder = self.workstation.folder
        credentials = {"ca_file": str(folder / "payments/ca.pem"), "token_file": str(folder / "shop.token")}
        return {"nodes": nodes[:3], "elsewhere": nodes[3:], "tenant": "shop", **credentials}

    def upgrade(self) -> None:
        commands = shell_blocks("guides/deploy/three-machines.md")[-1]
        for machine in self.workstation.machines:
            machine.run(f"cp /opt/new.deb holdfast.deb\n{commands}")
        self.workstation.run(LOGIN + "holdfast ctl upgrade finish --reason 'all nodes run the new program'")

    @contextmanager
    def silent(self, addresses: list[str]) -> Generator[None]:
        """Drops the packets between these nodes and all others, and all clients. Gateways and services go on."""
        inside = "{ " + ", ".join(addresses) + " }"
        rules = f"""table ip silence {{ chain input {{
            type filter hook input priority 0
            ip daddr {inside} tcp dport 7400 drop
            ip saddr {inside} tcp sport 7400 drop
            ip saddr {inside} ip daddr {inside} accept
            ip saddr {inside} tcp sport 7401 drop
            ip saddr {inside} tcp dport 7401 drop
            ip daddr {inside} tcp sport 7401 drop
            ip daddr {inside} tcp dport 7401 drop
        }} ; }}"""
        hosts = [*self.hosts, self.workstation.host]
        for host in hosts:
            run([*host.prefix, "nft", "--file", "-"], stdin=rules)
        yield
        for host in hosts:
            run([*host.prefix, "nft", "delete table ip silence"])

    def wait_until_healthy(self) -> None:
        for machine in self.workstation.machines:
            machine.run(READY)
            wait_until(
                "health", lambda machine=machine: machine.run(f"{_CTL} status", check=False).returncode == 0, 600
            )

    def back_up(self, processes: Processes) -> str:
        """Runs the unit of the package, and then reads the backup back."""
        folder = self.workstation.folder / "s3"
        folder.mkdir()
        with self.hosts[0].entered():
            s3 = start_s3(processes, folder)
        variables = s3.environment() | {"TO": "s3://backups/holdfast"}
        self.machine(1).write("etc/holdfast/backup.env", "\n".join(map("=".join, variables.items())))
        check = 'set -a; source /etc/holdfast/backup.env; holdfast restore --check "$TO"'
        return self.machine(1).run(f"systemctl start holdfast-backup; {check}").stdout.strip()

    def stocked_keys(self) -> int:
        tenants = (self.machine(number).run(f"{_CTL} tenant list --output json").stdout for number in (1, 4, 7))
        return sum(int(t["keys"]) for text in tenants for t in json.loads(text)["tenants"] if "stock" in t["tenant"])

    def size(self) -> str:
        used = self.machine(4).run("du --summarize --human-readable /var/lib/holdfast/db", check=False).stdout
        return f"node 4 has {used.split()[0]} of tables"

    def save_logs(self, folder: Path) -> None:
        for machine in self.workstation.machines:
            journal = machine.run("journalctl --output=cat --unit='holdfast*'", check=False).stdout
            (folder / f"{machine.root.name}.log").write_text(journal)
