"""Scenarios as they are written in scenarios/*.json, and the requests and answers that they describe."""

import base64
import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from .processes import SUITE
from .values import Object, known_members
from .wire import Request

_SCENARIO = ("rule", "says", "except", "each", "request", "handler", "saga", "steps", "effects", "incident")
_REQUEST = ("method", "path", "key", "tenant", "headers", "body", "json", "chunked", "sent_bytes")
_ANSWER = ("status", "headers", "body", "chunks", "break", "checkpoint", "throw", "fate", "not_now")

#: The table of endings, by its parts.
ENDINGS: Object = json.loads((SUITE / "vectors" / "endings.json").read_text())


@dataclass(frozen=True)
class Scenario:
    """One rule, and the requests, answers and effects that show it."""

    group: str
    rule: str
    says: str
    #: Why the rule does not apply, by target.
    exceptions: dict[str, str]
    #: The variables of each case.
    variants: list[Object]
    written: Object

    def faults(self) -> tuple[str, ...]:
        """Returns its faults in order. Scenarios with the same ones run together."""
        return tuple(step["fault"] for step in self.written["steps"] if "fault" in step)


def load() -> list[Scenario]:
    """Reads all scenarios, in the order of their files."""
    return [each for file in sorted((SUITE / "scenarios").glob("*.json")) for each in parse(file.read_text())]


def parse(text: str) -> list[Scenario]:
    """Returns the scenarios in the text of a file."""
    scenarios: list[Scenario] = []
    group = known_members(json.loads(text), ("group", "except", "scenarios"))
    for written in group["scenarios"]:
        known_members(written, _SCENARIO)
        reasons: dict[str, str] = group.get("except", {}) | written.get("except", {})
        exceptions = {target: why for targets, why in reasons.items() for target in targets.split()}
        variants = _variants(written.get("each", [{}]))
        scenarios.append(Scenario(group["group"], written["rule"], written["says"], exceptions, variants, written))
    return scenarios


def build_request(written: Object, case: str) -> Request:
    """Returns the request that a scenario describes. A list of keys is sent as several lines."""
    known_members(written, _REQUEST)
    lines: Object = {
        "conformance-case": case,
        "conformance-tenant": written.get("tenant"),
        "content-type": "application/json",
        "idempotency-key": written.get("key", case),
        **written.get("headers", {}),
    }
    if "json" in written:
        body = json.dumps(written["json"]).encode()
    else:
        body = build_body(written.get("body", '{"amount":100,"currency":"eur"}'), "request")
    return Request(
        written.get("method", "POST"),
        written.get("path", "/plain/default"),
        written.get("chunked", False),
        written.get("sent_bytes"),
        headers=_header_lines(lines),
        body=body,
    )


def build_answer(written: Object, mark: str, path_of_gate: Callable[[str], str]) -> tuple[Object, bytes]:
    """Returns the answer to a handler, and the whole body that it sends. `mark` makes the body unique."""
    known_members(written, _ANSWER)
    answer = {name: written[name] for name in ("break", "checkpoint", "throw", "fate", "not_now") if name in written}
    answer["status"] = written.get("status", 201)
    answer["headers"] = _header_lines({"content-type": "application/json", **written.get("headers", {})})
    if "chunks" not in written:
        # The blanks and the number do not survive a middleware that parses the body and writes it again.
        usual = "" if answer["status"] == 204 else f'{{ "effect" : "{mark}", "amount": 1.50, "city": "Zürich" }}\n'
        body = build_body(written.get("body", usual), mark)
        return {**answer, "body_base64": base64.b64encode(body).decode()}, body
    chunks: list[Object] = []
    body = b""
    for part in written["chunks"]:
        data = build_body(known_members(part, ("body", "after"))["body"], mark)
        wait = {"wait": path_of_gate(part["after"])} if "after" in part else {}
        chunks.append({"base64": base64.b64encode(data).decode(), **wait})
        body += data
    return {**answer, "chunks": chunks}, body


def build_body(written: str | Object, mark: str) -> bytes:
    """Returns a body: a text, `base64` or `random` bytes, or a JSON object of `size` bytes that ends with `end`."""
    if isinstance(written, str):
        return written.encode()
    known_members(written, ("base64", "random", "size", "end"))
    if "base64" in written:
        return base64.b64decode(written["base64"])
    if "random" in written:
        return random.Random(mark).randbytes(written["random"])
    start, end = f'{{"effect":"{mark}","padding":"', f'{written.get("end", "")}"}}'
    return (start.ljust(written["size"] - len(end), "a") + end).encode()


def _header_lines(headers: Object) -> list[tuple[str, str]]:
    lines: list[tuple[str, str]] = []
    for name, value in headers.items():
        lines += [(name, line) for line in ([value] if isinstance(value, str) else value or [])]
    return lines


def _variants(each: str | list[Object] | dict[str, list[Any]]) -> list[Object]:
    if isinstance(each, str):
        return ENDINGS[each]
    if isinstance(each, list):
        return each
    variants: list[Object] = [{}]
    for name, values in each.items():
        variants = [{**variant, name: value} for variant in variants for value in values]
    return variants
