"""Renders the OpenAPI document as Markdown: the operations by tag, then the schemas."""

import json
import re
from collections.abc import Iterator
from typing import Any

Json = dict[str, Any]

BOUNDS = ("minimum", "maximum", "minLength", "maxLength", "minItems", "maxItems", "pattern")


def render(document: Json) -> str:
    parts = ["", document["info"]["description"]]
    for tag in document["tags"]:
        parts.append(f"## {tag['description']}")
        for path, methods in document["paths"].items():
            for method, call in methods.items():
                if tag["name"] in call["tags"]:
                    parts += [f"### `{method.upper()} {path}`", *operation(call)]
    parts.append("## Schemas")
    for name, schema in document["components"]["schemas"].items():
        parts += [f"### {name}", described(schema), *definition(schema)]
    return "\n\n".join(parts) + "\n"


def operation(call: Json) -> Iterator[str]:
    yield f"{call['summary']} {described(call)}"
    yield table(
        ["parameter", "in", "type", "meaning"],
        [
            [named(one["name"], one["required"]), one["in"], type_of(one["schema"]), described(one)]
            for one in call.get("parameters", [])
        ],
    )
    if "requestBody" in call:
        yield f"Request: {body(call['requestBody'])}"
    responses = call["responses"]
    yield table(["status", "body", "meaning"], [[code, body(one), described(one)] for code, one in responses.items()])
    headers = responses["200"].get("headers", {})
    yield table(["response header", "meaning"], [[f"`{name}`", described(one)] for name, one in headers.items()])


def definition(schema: Json) -> Iterator[str]:
    if "properties" in schema or "allOf" in schema:
        yield table(["member", "type", "meaning"], members(schema))
    elif "oneOf" in schema:
        for number, choice in enumerate(schema["oneOf"]):
            yield f"**{'Or' if number else 'Either'}:** {described(choice)}"
            yield from definition(choice)
    else:
        yield type_of(schema)


def members(schema: Json) -> list[list[str]]:
    if "$ref" in schema:
        return [["…", type_of(schema), "All its members."]]
    if "allOf" in schema:
        return [row for part in reversed(schema["allOf"]) for row in members(part)]
    required = schema.get("required", [])
    ordered = sorted(schema["properties"].items(), key=lambda one: (one[0] != "outcome", one[0] not in required))
    return [[named(name, name in required), type_of(one), described(one)] for name, one in ordered]


def type_of(schema: Json) -> str:
    if "$ref" in schema:
        name = schema["$ref"].rpartition("/")[2]
        return f"[{name}](#{name.lower()})"
    if "oneOf" in schema:
        return " or ".join(map(type_of, schema["oneOf"]))
    if "enum" in schema:
        return " or ".join(f"`{json.dumps(value)}`" for value in schema["enum"])
    if "prefixItems" in schema:
        return "array of " + ", then ".join(map(type_of, schema["prefixItems"]))
    kind = schema.get("type", "any")
    text = kind if isinstance(kind, str) else " or ".join(kind)
    if isinstance(inner := schema.get("items") or schema.get("additionalProperties"), dict):
        text = re.sub("array|object", lambda outer: f"{outer[0]} of {type_of(inner)}", text)
    bounds = ", ".join(f"{bound} ``{schema[bound]}``" for bound in BOUNDS if schema.get(bound))
    return f"{text} ({bounds})" if bounds else text


def body(message: Json) -> str:
    content = message.get("content", {})
    return ", ".join(type_of(one["schema"]) if "schema" in one else f"`{media}`" for media, one in content.items())


def described(item: Json) -> str:
    """The description in one line, with `<` escaped outside code. A nullable reference has it in its first choice."""
    text = item.get("description") or item.get("oneOf", [{}])[0].get("description", "")
    return re.sub("(`[^`]*`)|<", lambda match: match[1] or "&lt;", " ".join(text.split()))


def named(name: str, is_required: bool) -> str:
    return f"`{name}`" if is_required else f"`{name}`?"


def table(head: list[str], rows: list[list[str]]) -> str:
    lines = [head, ["---"] * len(head), *rows] if rows else []
    return "\n".join("| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines)
