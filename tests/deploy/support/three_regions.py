"""The nine machines of the guide for three regions, and what an operator or a failure does to them."""

import dataclasses
import json
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from support import REPOSITORY, old_orders
from support.distance import separate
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
_SLOW_FILE = "/opt/slow-disk"
_VOLUME = f"[Service]\nEnvironment=LD_PRELOAD=/opt/volume.so VOLUME_SLOW_FILE={_SLOW_FILE}"
_STOCK_PARTS = 8
_STOCK_BODY_KIB = 32


@dataclasses.dataclass(frozen=True)
class ThreeRegions:
    workstation: Workstation
    hosts: list[Host]

    def machine(self, number: int) -> Machine:
        return self.workstation.machines[number - 1]

    def separate(self, round_trip_s: float, processes: Processes) -> None:
        """Delays the packets between the regions. The workstation and its services are in `eu`."""
        hosts = [Host(host.namespace, address) for host, address in zip(self.hosts, ADDRESSES, strict=True)]
        separate([[self.workstation.host, *hosts[:3]], hosts[3:6], hosts[6:]], round_trip_s, processes)

    def create(self, program: Path) -> None:
        """Runs the guide. Each node has the model of a cloud's volume."""
        volume = self.workstation.folder / "volume.so"
        run(["cc", "-O2", "-shared", "-fPIC", "-o", volume, REPOSITORY / "chaos/volume.c"])
        for machine in self.workstation.machines:
            run(["install", volume, machine.root / "opt"])
            machine.write("etc/systemd/system/holdfast.service.d/volume.conf", _VOLUME)
            machine.write("etc/systemd/system/holdfast.service.d/caches.conf", _SMALL_CACHES)
            machine.run("systemctl daemon-reload")
        # 0.6.0 takes neither a socket from systemd nor a file of requests.
        *blocks, _drill = shell_blocks("guides/deploy/three-regions.md")
        script = "".join(blocks)
        dataclasses.replace(self.workstation, holdfast=program).run(script.replace(" holdfast-gateway.socket", ""))

    def store_old_orders(self, program: Path, mib: int) -> old_orders.OldOrders:
        """Stores them through the nodes of `eu`, where most customers order."""
        # With the operator's token, each replay would wait for an audit entry.
        tenant = f"""holdfast ctl tenant create {old_orders.TENANT} --reason storm
            holdfast ctl token create storm --role service --tenant {old_orders.TENANT} --expires 90d > storm.token"""
        dataclasses.replace(self.workstation, holdfast=program).run(LOGIN + tenant)
        nodes, folder = [f"{address}:7400" for address in ADDRESSES[:3]], self.workstation.folder
        count = mib * 1024 // old_orders.BODY_KIB
        orders = old_orders.OldOrders(nodes, str(folder / "payments/ca.pem"), str(folder / "storm.token"), count)
        orders.store(self.workstation.host)
        return orders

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

    @contextmanager
    def slow_disk(self, number: int) -> Generator[None]:
        """Makes each sync of a node take a second."""
        before = self._slow_syncs(number)
        self.machine(number).run(f"touch {_SLOW_FILE}")
        yield
        self.machine(number).run(f"rm {_SLOW_FILE}")
        # A program starts also if its LD_PRELOAD fails.
        assert self._slow_syncs(number) > before, f"node {number} does not run on the modelled volume"

    def _slow_syncs(self, number: int) -> int:
        lines = self.machine(number).run("curl -fsS http://127.0.0.1:7402/metrics").stdout.splitlines()
        name = "holdfast_log_sync_duration_seconds"
        values = dict(line.removeprefix(name).split() for line in lines if line.startswith(name))
        return int(values["_count"]) - int(values['_bucket{le="1"}'])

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
        # The two take ten minutes on slow cores. The limit only ends a run that hangs.
        return self.machine(1).run(f"systemctl start holdfast-backup; {check}", seconds=1800).stdout.strip()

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
