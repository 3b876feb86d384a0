"""A shop with a check takes orders through two deployments and a minute without its database. No person acts."""

import base64
import json
import secrets
import shutil
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import pytest

from support import REPOSITORY
from support.needs import need_program
from support.postgres import Postgres, running_postgres
from support.processes import Process, Processes, run
from support.retrying import Customers, ReportingBank
from support.waiting import wait_until
from support.web import call, free_port

ORDERS_PER_S = 3
#: The time of ordinary business before and after each event.
QUIET_S = 15
OUTAGE_S = 60
#: Every order has to be confirmed within this time after the database's return.
RECOVERY_S = 120
TABLES = """
create table orders (id serial, idempotency_key text, customer text, paid boolean default false);
create table mails (idempotency_key text, customer text);
create table payouts (idempotency_key text, customer text);
"""


def new_secret() -> str:
    return f"whsec_{base64.b64encode(secrets.token_bytes(32)).decode()}"


class Shop:
    """The store, Redis, the shop's program and perhaps a gateway. Leases and pauses are the defaults."""

    def __init__(self, holdfast: Path, protection: str, processes: Processes, folder: Path) -> None:
        self._holdfast, self._processes, self._folder = holdfast, processes, folder
        self._store, port = f"127.0.0.1:{free_port()}", free_port()
        self.url, self.bank_secret = f"http://127.0.0.1:{port}", new_secret()
        self._env = {"PORT": str(port), "STORE": self._store, "PROTECTION": protection, "REDIS_PORT": str(free_port())}
        self._env |= {"BANK_SECRET": self.bank_secret, "CHECK_SECRET": new_secret()}
        self._install()
        self._start_store(f"{self.url}/check")
        flags = ["--bind", "127.0.0.1", "--port", self._env["REDIS_PORT"], "--save", ""]
        redis = processes.start("redis", [need_program("redis-server"), *flags], cwd=folder)
        wait_until("Redis", lambda: "Ready to accept" in redis.log())
        if protection == "gateway":
            self._start_gateway()

    def deploy(self, database: Postgres, bank: str) -> Process:
        env = self._env | {"DATABASE": database.url, "BANK": bank}
        process = self._processes.start("shop", ["node", "shop.mjs"], env, self._folder)
        wait_until("the shop", lambda: "listening" in process.log() or not process.running)
        assert process.running, process.log()
        return process

    def ctl(self, *words: str | Path, check: bool = True) -> str:
        return run([self._holdfast, "ctl", "--address", self._store, *words], check=check).stdout

    def keys(self, state: str) -> list[str]:
        listed = json.loads(self.ctl("key", "list", "default", "--state", state, "--output", "json"))
        return [each["key"] for each in listed["keys"]]

    def _install(self) -> None:
        sdk, modules = REPOSITORY / "sdk/typescript", self._folder / "node_modules"
        run([sdk / "check", "setup"], seconds=1800)
        modules.mkdir()
        for name in ["bullmq", "express", "pg", "standardwebhooks"]:
            (modules / name).symlink_to(sdk / "node_modules" / name)
        # A copy, because another test may build the package again.
        shutil.copytree(sdk / "dist/esm", modules / "holdfast-client/dist/esm")
        shutil.copy(sdk / "package.json", modules / "holdfast-client")
        shutil.copy(Path(__file__).parent / "support/shop.mjs", self._folder)

    def _start_store(self, check: str) -> None:
        checks, policies = self._folder / "checks.toml", self._folder / "policies.toml"
        checks.write_text(f"""[[check]]
            url = "{check}"
            tenants = ["default"]
            secret = "{self._env["CHECK_SECRET"]}"
            """)
        policies.write_text(f"""[policy.shop]
            endpoints = ["POST /orders", "mail", "bank events"]
            severity = "high"
            check = "{check}"
            """)
        flags = ["--listen", self._store, "--data-dir", self._folder / "data", "--checks-file", checks]
        self._processes.start("store", [self._holdfast, "dev", *flags])
        wait_until("the store", lambda: call("GET", f"http://{self._store}/healthz").status == 200)
        self.ctl("policy", "apply", policies, "--actor", "ada", "--reason", "a check")

    def _start_gateway(self) -> None:
        address, file = f"127.0.0.1:{free_port()}", self._folder / "gateway.toml"
        (self._folder / "bank.secret").write_text(self.bank_secret)
        file.write_text(f"""listen = "{address}"
            admin_listen = "127.0.0.1:0"
            nodes = ["{self._store}"]
            tenant = "default"
            [[route]]
            path = "/orders"
            upstream = ["{self.url}"]
            [[route]]
            path = "/bank"
            upstream = ["{self.url}"]
            endpoint = "bank events"
            webhook = {{ sender = "standard", secret_file = "bank.secret" }}""")
        self._processes.start("gateway", [self._holdfast, "gateway", "--config", file], cwd=self._folder)
        self.url = f"http://{address}"
        wait_until("the gateway", lambda: call("GET", self.url))


@pytest.mark.soak
@pytest.mark.parametrize("protection", ["gateway", "middleware"])
def test_only_orders_that_were_cut_off_halfway_wait_for_a_person(
    protection: str, holdfast: Path, processes: Processes, tmp_path: Path, soak_out: Path
) -> None:
    shop = Shop(holdfast, protection, processes, tmp_path)
    with ExitStack() as stack:
        database = stack.enter_context(running_postgres(processes))
        database.query(TABLES)
        customers = stack.enter_context(closing(Customers()))
        bank = stack.enter_context(closing(ReportingBank(f"{shop.url}/bank", shop.bank_secret)))
        bank_url = stack.enter_context(bank.serving())
        program = shop.deploy(database, bank_url)
        with customers.ordering(f"{shop.url}/orders", ORDERS_PER_S):
            for end in [Process.stop, Process.kill]:
                time.sleep(QUIET_S)
                end(program)
                program = shop.deploy(database, bank_url)
            time.sleep(QUIET_S)
            database.crash()
            time.sleep(OUTAGE_S)
            database.start()
            returned_at = time.monotonic()
            time.sleep(QUIET_S)

        def rows(source: str) -> Counter[str]:
            return Counter(database.query(f"select customer from {source}"))

        def is_settled() -> bool:
            return customers.is_idle() and bank.is_idle() and rows("orders where paid").keys() <= rows("mails").keys()

        # The table says what is missing.
        with suppress(AssertionError):
            wait_until("every order, mail and event", is_settled, 2 * RECOVERY_S)
        settled_s = time.monotonic() - returned_at
        orders, mails, payouts, halfway = map(rows, ["orders", "mails", "payouts", "orders where not paid"])
        ids = dict(line.split("|") for line in database.query("select customer, id from orders"))
        keys_of_halfway = database.query("select idempotency_key from orders where not paid")

    confirmed = {name: final for name, final in customers.finals.items() if final.response.status == 201}
    last_s = max(final.at for final in confirmed.values()) - returned_at
    for_a_person = shop.keys("unfinished") + shop.keys("failed")
    faults = {
        "customers without an order": set(customers.sent) - orders.keys(),
        "whole orders without a confirmation": orders.keys() - halfway.keys() - confirmed.keys(),
        "confirmations of another order": [n for n, f in confirmed.items() if str(f.response.json()["id"]) != ids[n]],
        "duplicates": [name for each in [orders, bank.charges, mails, payouts] for name, n in each.items() if n > 1],
        "confirmed orders without a charge or a mail": confirmed.keys() - (bank.charges.keys() & mails.keys()),
        "events of the bank that never ran": bank.charges.keys() - payouts.keys(),
    }
    figures = {name: len(found) for name, found in faults.items()} | {
        "customers": len(customers.sent),
        "keys for a person": len(for_a_person),
        "orders that were cut off halfway": len(halfway),
        "seconds from the database's return to the last confirmation": round(last_s),
        "seconds to the last mail and event": round(settled_s),
    }
    table = "".join(f"{number:>5}  {name}\n" for name, number in figures.items())
    (soak_out / f"checks-{protection}.txt").write_text(table)
    print(f"{protection}\n{table}{shop.ctl('status', check=False)}")  # noqa: T201

    assert {name: found for name, found in faults.items() if found} == {}
    assert sorted(for_a_person) == sorted(keys_of_halfway)
    assert halfway, "no fault has met an order at the bank"
    assert last_s <= RECOVERY_S
