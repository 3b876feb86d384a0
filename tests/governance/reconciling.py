"""Puts keys into every state, and runs `holdfast reconcile` on them."""

import csv
import json
import time
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import jsonschema

from nodes import SIGNED, Node
from support import REPOSITORY
from support.waiting import wait_until
from support.web import call

ENDPOINT = "POST /v1/charges"
SCHEMA = json.loads((REPOSITORY / "docs/reference/governance.schema.json").read_text())
MARGIN = ["--margin", "1ms"]


@dataclass(frozen=True)
class Shop:
    """The keys of one tenant, and a folder for its files."""

    node: Node
    folder: Path
    tenant: str = "shop"

    @property
    def effects(self) -> Path:
        return self.folder / "bank.csv"

    @property
    def plan(self) -> Path:
        return self.folder / "plan.csv"

    def reserve(self, key: str, lease_ms: int = 600_000, endpoint: str = ENDPOINT) -> Any:
        request = {"tenant": self.tenant, "key": key, "endpoint": endpoint, "fingerprint": "aa", "lease_ms": lease_ms}
        return self.node.post("/v1/reserve", request)

    def finish(self, verb: str, key: str, grant: Any, **fields: object) -> None:
        self.node.post(f"/v1/{verb}", {"tenant": self.tenant, "key": key, "token": grant["token"], **fields})

    def complete(self, key: str, status: int = 201, endpoint: str = ENDPOINT) -> None:
        envelope: dict[str, object] = {"status": status, "headers": [], "body_base64": ""}
        self.finish("complete", key, self.reserve(key, endpoint=endpoint), envelope=envelope)

    def abandon(self, keys: Iterable[str]) -> None:
        """Reserves keys, and waits until their leases have expired."""
        waiting = set(keys)

        def shorten(key: str) -> None:
            self.finish("extend", key, self.reserve(key), lease_ms=50)

        with ThreadPoolExecutor(32) as pool:
            list(pool.map(shorten, waiting))
        wait_until("expired leases", lambda: not waiting & self.states("in_progress").keys())

    def states(self, only: str = "") -> dict[str, str]:
        """The state of every key, or of those in one state."""
        states: dict[str, str] = {}
        query = {"limit": "1000"} | ({"state": only} if only else {})
        while True:
            page = call("GET", f"http://{self.node.address}/v1/keys/{self.tenant}?{urlencode(query)}").json()
            states |= {key["key"]: key["state"] for key in page["keys"]}
            if "next" not in page:
                return states
            query["after"] = page["next"]

    def replay(self, key: str) -> Any:
        """The stored response of a key."""
        shown = self.node.run("ctl", "key", "show", "--output", "json", "--", self.tenant, key)
        return json.loads(shown.stdout)["record"]["envelope"]

    def resolutions(self) -> list[Any]:
        """The entries of the audit log on keys."""
        audit = self.node.run("ctl", "audit", "--action", "resolve-key", "--output", "json").stdout
        return [json.loads(line) for line in audit.splitlines()]

    def write_effects(self, rows: Iterable[tuple[str, str]], complete: bool = False) -> None:
        rows = list(rows)
        with self.effects.open("w", newline="") as file:
            csv.writer(file).writerows([("key", "effect"), *rows])
            if complete:
                file.write(self.declaration(len(rows)))

    def declaration(self, rows: int) -> str:
        """Declares a file complete from long ago up to now, which is past the margin of all changes so far."""
        end = time.time() + 0.01
        wait_until("the end of the margin", lambda: time.time() > end)
        return f"# complete from=2020-01-01T00:00:00Z to={datetime.fromtimestamp(end, UTC).isoformat()} rows={rows}\n"

    def command(self, *flags: str | Path) -> list[str | Path]:
        scope = ["--tenant", self.tenant, "--endpoint", ENDPOINT, *([] if "--from" in flags else ["--from", "30m"])]
        return ["reconcile", *scope, "--effects", self.effects, "--plan", self.plan, *flags]

    def reconcile(self, *flags: str) -> set[tuple[str, str, str]]:
        """Makes a plan, and returns key, finding and action of its lines."""
        done = self.node.run(*self.command(*flags, "--output", "json"), check=False)
        assert done.returncode in (0, 1), done.stderr
        jsonschema.validate(json.loads(done.stdout), SCHEMA)
        with self.plan.open(encoding="utf-8-sig", newline="") as file:
            lines = list(csv.DictReader(line for line in file if not line.startswith("# ")))
        assert done.returncode == bool(lines)
        return {(line["key"].removeprefix("'"), line["finding"], line["action"]) for line in lines}

    def apply(self, *flags: str) -> tuple[dict[str, int], dict[str, str]]:
        """Applies the plan. Returns the counts that are not zero, and the reasons of the skipped keys."""
        done = self.node.run("reconcile", "--apply", self.plan, *SIGNED, "--output", "json", *flags, check=False)
        assert done.returncode in (0, 1), done.stderr
        jsonschema.validate(json.loads(done.stdout), SCHEMA)
        tables = json.loads(done.stdout)["tables"]
        counts = {row["result"]: row["lines"] for row in tables["results"]["rows"] if row["lines"]}
        assert done.returncode == ("skipped" in counts or "waiting" in counts)
        return counts, {row["key"]: row["reason"] for row in tables["lines"]["rows"] if row["result"] == "skipped"}

    def seal_command(self, *flags: str) -> list[str | Path]:
        scope = ["--tenant", self.tenant, *([] if "--endpoint" in flags else ["--endpoint", ENDPOINT])]
        return ["reconcile", "--seal", *scope, "--effects", self.effects, *SIGNED, "--output", "json", *flags]

    def seal(self, *flags: str) -> tuple[dict[str, int], dict[str, str]]:
        """Seals the effects. Returns the counts that are not zero, and the reasons of the unprotected keys."""
        done = self.node.run(*self.seal_command(*flags), check=False)
        assert done.returncode in (0, 1), done.stderr
        jsonschema.validate(json.loads(done.stdout), SCHEMA)
        tables = json.loads(done.stdout)["tables"]
        counts = {row["result"]: row["keys"] for row in tables["results"]["rows"] if row["keys"]}
        assert done.returncode == ("unprotected" in counts or "waiting" in counts)
        return counts, {row["key"]: row["reason"] for row in tables["lines"]["rows"]}

    def try_post(self, verb: str, key: str, **fields: object) -> Any:
        """Returns the response of a call that may fail, or None."""
        try:
            body = {"tenant": self.tenant, "key": key, **fields}
            response = call("POST", f"http://{self.node.address}/v1/{verb}", body, seconds=15)
        except OSError:
            return None
        return response.json() if response.status == 200 else None
