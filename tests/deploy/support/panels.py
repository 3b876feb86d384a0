"""Draws a dashboard as SVG: layout, titles, units, legends and data. It does not imitate more of Grafana."""

import math
from collections.abc import Iterator
from html import escape
from typing import Any

from support.dashboards import LEGEND_LABEL, View
from support.prometheus import Series

_COLUMN, _ROW, _HEADER = 62, 34, 40
_PALETTE = ["#56a64b", "#e0b400", "#3274d9", "#ff780a", "#e02f44", "#a352cc", "#6ed0e0", "#8f5b34", "#888888"]
_SCALES = {
    "s": [(60, " min"), (1, " s"), (1e-3, " ms"), (1e-6, " µs")],
    "bytes": [(2**30, " GiB"), (2**20, " MiB"), (2**10, " KiB"), (1, " B")],
    "binBps": [(2**20, " MiB/s"), (2**10, " KiB/s"), (1, " B/s")],
    "short": [(1e6, " Mil"), (1e3, " K"), (1, "")],
    "percentunit": [(0.01, "%")],
    "reqps": [(1, " req/s")],
    "ops": [(1, " ops/s")],
    "none": [(1, "")],
}


def draw(dashboard: Any, view: View) -> str:
    variables = view.variables(dashboard)
    shown = [one["name"] for one in dashboard["templating"]["list"] if "hide" not in one and one["name"] in variables]
    parts = [_text(8, 26, " | ".join([dashboard["title"], *(f"{name} = {variables[name]}" for name in shown)]), 17)]
    bottom = 0
    for panel in dashboard["panels"]:
        x, y, columns, rows = (panel["gridPos"][side] for side in "xywh")
        width, height = columns * _COLUMN - 6, rows * _ROW - 6
        bottom = max(bottom, _HEADER + (y + rows) * _ROW)
        results = [view.run(target, variables) for target in panel["targets"]]
        parts.append(f'<g transform="translate({x * _COLUMN + 3} {y * _ROW + _HEADER})">')
        parts.append(f'<rect width="{width}" height="{height}" fill="white" stroke="#ccc"/>')
        parts.append(_text(8, 20, panel["title"], 14))
        if any(results):
            painter = {"stat": _stat, "table": _table, "timeseries": _timeseries}[panel["type"]]
            parts += painter(panel, results, view, width, height)
        else:
            absent = panel["fieldConfig"]["defaults"].get("noValue", "No data")
            parts.append(_text(width / 2, height / 2 + 18, absent, 22, "middle"))
        parts.append("</g>")
    size = f'width="{24 * _COLUMN}" height="{bottom}"'
    return f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif">{"".join(parts)}</svg>'


def _stat(panel: Any, results: list[list[Series]], _: View, width: int, height: int) -> Iterator[str]:
    field = panel["fieldConfig"]["defaults"]
    value = results[0][0].points[0][1]
    colors = [step["color"] for step in field["thresholds"]["steps"] if step["value"] is None or value >= step["value"]]
    names = {float(key): to["text"] for one in field.get("mappings", []) for key, to in one["options"].items()}
    color = colors[-1].replace("text", "black")
    yield _text(width / 2, height / 2 + 26, names.get(value, _format(value, field)), 44, "middle", color)


def _table(panel: Any, results: list[list[Series]], _: View, width: int, _height: int) -> Iterator[str]:
    titles: dict[str, str] = panel["transformations"][-1]["options"]["renameByName"]
    rows: dict[str, dict[str, str]] = {}
    for target, found in zip(panel["targets"], results, strict=True):
        column = f"Value #{target['refId']}"
        for series in found:
            row = rows.setdefault(str(series.labels), dict(series.labels))
            row[column] = _format(series.points[0][1], _field(panel, titles[column]))
    for line, row in enumerate([titles, *rows.values()]):
        for place, column in enumerate(titles):
            yield _text(8 + place * width / len(titles), 56 + line * 30, row.get(column, ""), 14)


def _timeseries(panel: Any, results: list[list[Series]], view: View, width: int, height: int) -> Iterator[str]:
    field = panel["fieldConfig"]["defaults"]
    is_stacked = "stacking" in field["custom"]
    lines: list[tuple[str, list[tuple[float, float, float]]]] = []
    below: dict[float, float] = {}
    for target, found in zip(panel["targets"], results, strict=True):
        for series in found:
            name = LEGEND_LABEL.sub(lambda label, of=series.labels: of.get(label[1], ""), target["legendFormat"])
            points = [(at, below.get(at, 0), below.get(at, 0) + y) for at, y in series.points if math.isfinite(y)]
            below |= {at: high for at, _, high in points if is_stacked}
            lines.append((name, points))
    highs = [field["custom"].get("axisSoftMax", 0), *(high for _, points in lines for _, _, high in points)]
    maximum = field.get("max") or max(highs) or 1
    if field.get("decimals") == 0:
        maximum = math.ceil(maximum / 2) * 2
    left, bottom = 84, height - 62
    second = (width - left - 16) / (view.end - view.start)

    def y_of(value: float) -> float:
        return bottom - value / maximum * (bottom - 40)

    for value in (0, maximum / 2, maximum):
        yield f'<path d="M{left} {y_of(value)}H{width - 8}" stroke="#e4e4e4"/>'
        yield _text(left - 6, y_of(value) + 4, _format(value, field), 11, "end")
    for seconds in range(0, round(view.end - view.start), 10):
        yield _text(left + seconds * second, bottom + 14, f"{seconds} s", 11, "middle")
    legend_x, legend_y = 8, bottom + 34
    for number, (name, points) in enumerate(lines):
        color = _field(panel, name)["color"].get("fixedColor", _PALETTE[number % len(_PALETTE)])
        path, previous = "", 0.0
        for at, low, high in points:
            x = left + (at - view.start) * second
            path += f"{'L' if at - previous < 1.5 else 'M'}{x} {y_of(high)}h0"
            previous = at
            if is_stacked:
                yield f'<path d="M{x} {y_of(low)}V{y_of(high)}" stroke="{color}" stroke-width="{second}" opacity=".5"/>'
        if not is_stacked:
            yield f'<path d="{path}" fill="none" stroke="{color}" stroke-width="2" stroke-linecap="round"/>'
        if legend_x + len(name) * 7 + 26 > width:
            legend_x, legend_y = 8, legend_y + 16
        yield _text(legend_x, legend_y, f"■ {name}", 12, color=color)
        legend_x += len(name) * 7 + 26


def _field(panel: Any, name: str) -> Any:
    """The settings of a series or a column, with its overrides."""
    matching = [one for one in panel["fieldConfig"]["overrides"] if one["matcher"]["options"] == name]
    return panel["fieldConfig"]["defaults"] | {to["id"]: to["value"] for one in matching for to in one["properties"]}


def _format(value: float, field: Any) -> str:
    scales = _SCALES[field["unit"]]
    factor, suffix = next((scale for scale in scales if abs(value) >= scale[0]), scales[-1])
    scaled = value / factor
    return (f"{scaled:.{field['decimals']}f}" if "decimals" in field else f"{float(f'{scaled:.3g}'):g}") + suffix


def _text(x: float, y: float, text: str, size: int, anchor: str = "start", color: str = "#222") -> str:
    return f'<text x="{x}" y="{y}" font-size="{size}" text-anchor="{anchor}" fill="{color}">{escape(text)}</text>'
