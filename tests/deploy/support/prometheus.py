"""Queries to a Prometheus."""

from dataclasses import dataclass
from typing import Any
from urllib.parse import urlencode

from support.web import call


class QueryError(Exception):
    """Prometheus refused a query."""


@dataclass(frozen=True)
class Series:
    labels: dict[str, str]
    points: list[tuple[float, float]]
    """Unix time and value."""


@dataclass(frozen=True)
class Prometheus:
    url: str

    def instant(self, query: str, at: float | None = None) -> list[Series]:
        found = self._get("query", {"query": query, "time": at or ""})["result"]
        return [Series(one["metric"], [(one["value"][0], float(one["value"][1]))]) for one in found]

    def range(self, query: str, start: float, end: float) -> list[Series]:
        """Evaluates the query for every second."""
        found = self._get("query_range", {"query": query, "start": start, "end": end, "step": 1})["result"]
        return [Series(one["metric"], [(at, float(value)) for at, value in one["values"]]) for one in found]

    def label_values(self, selector: str, label: str) -> list[str]:
        return self._get(f"label/{label}/values", {"match[]": selector})

    def _get(self, path: str, parameters: dict[str, object]) -> Any:
        response = call("GET", f"{self.url}/api/v1/{path}?{urlencode(parameters)}")
        if response.status == 503:
            raise ConnectionError("Prometheus is not ready")
        if response.status != 200:
            raise QueryError(response.text)
        return response.json()["data"]
