"""Runs the queries of a dashboard as Grafana does."""

import json
import re
from dataclasses import dataclass
from typing import Any

from support import REPOSITORY
from support.prometheus import Prometheus, Series

FOLDER = REPOSITORY / "deploy/grafana/dashboards"
NAMES = sorted(file.stem for file in FOLDER.glob("*.json"))
LEGEND_LABEL = re.compile(r"\{\{(\w+)\}\}")


def load(name: str) -> Any:
    return json.loads((FOLDER / f"{name}.json").read_text())


@dataclass(frozen=True)
class View:
    """A time range, and the variables that a user has chosen. The others have their defaults."""

    prometheus: Prometheus
    start: float
    end: float
    chosen: dict[str, str]

    def variables(self, dashboard: Any) -> dict[str, str]:
        values = {"__rate_interval": "6s", "__range": f"{round(self.end - self.start)}s"}
        for variable in dashboard["templating"]["list"]:
            if variable["type"] != "query":
                continue
            parts = re.fullmatch(r"label_values\((.+), (\w+)\)", _substitute(variable["query"], values))
            assert parts, variable["query"]
            options = self.prometheus.label_values(parts[1], parts[2])
            assert options, f"the variable {variable['name']} has no values"
            every = variable.get("allValue") or f"({'|'.join(options)})"
            default = every if variable.get("includeAll") else options[0]
            values[variable["name"]] = self.chosen.get(variable["name"], default)
        return values

    def run(self, target: Any, variables: dict[str, str]) -> list[Series]:
        query = _substitute(target["expr"], variables)
        if target.get("instant"):
            return self.prometheus.instant(query, self.end)
        return self.prometheus.range(query, self.start, self.end)


def _substitute(text: str, values: dict[str, str]) -> str:
    return re.sub(r"\$(\w+)", lambda name: values[name[1]], text)
