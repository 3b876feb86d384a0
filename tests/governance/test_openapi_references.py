"""`holdfast openapi` with references: to other files, and into operations, as bundlers write them."""

import json
from pathlib import Path
from typing import Any
from urllib.parse import unquote

import pytest
import yaml
from openapi_spec_validator import validate

from support.needs import need_program
from support.processes import run
from test_openapi import POLICY, check_round_trip, describe, load, openapi

BUNDLERS = {"redocly": "@redocly/cli@2.83.0", "swagger-cli": "@apidevtools/swagger-cli@4.0.4"}
KEY = {"name": "idempotency-key", "in": "header", "schema": {"type": "string"}}
DRY = {"name": "dry", "in": "query", "schema": {"type": "boolean"}}
ERROR = {"type": "object", "properties": {"reason": {"type": "string", "maxLength": 9}}}
OK = {"200": {"description": "Charged."}}
POST = "#/paths/~1charges~1%7Bid%7D/post"


def ref(target: str, **beside: str) -> dict[str, str]:
    return {"$ref": target, **beside}


def response(schema: object, media: str = "application/json") -> dict[str, Any]:
    return {"description": "Failed.", "content": {media: {"schema": schema}}}


def write(folder: Path, item: dict[str, Any], files: dict[str, Any] | None = None, **components: object) -> Path:
    """Writes a document with one path, and the files that it refers to."""
    identifier = {"name": "id", "in": "path", "required": True, "schema": {"type": "string"}}
    paths = {"/charges/{id}": {**item, "parameters": [identifier, *item.get("parameters", [])]}}
    document = {"openapi": "3.1.0", "info": {"title": "Shop", "version": "1"}, "paths": paths}
    for name, value in {
        "api.yaml": document | ({"components": components} if components else {}),
        **(files or {}),
    }.items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(yaml.safe_dump(json.loads(json.dumps(value)), sort_keys=False))
    return folder / "api.yaml"


def resolved(document: Path) -> Any:
    """The path item without references and marks. Fails if a reference leads nowhere."""

    def expand(value: Any, file: Path) -> Any:
        match value:
            case {"$ref": str()}:
                name, _, pointer = value["$ref"].partition("#")
                file = file.parent / unquote(name) if name else file
                target = load(file)
                for step in unquote(pointer).split("/")[1:]:
                    target = target[int(step) if type(target) is list else step.replace("~1", "/")]
                return expand(target, file) | {name: value[name] for name in value if name == "description"}
            case {}:
                return {name: expand(value[name], file) for name in value if not name.startswith("x-holdfast")}
            case [*_]:
                return [expand(one, file) for one in value]
            case _:
                return value

    return expand(load(document)["paths"]["/charges/{id}"], document)


def assert_nothing_is_lost(before: Any, after: Any) -> None:
    assert after.get("get") == before.get("get")
    old, new = ([*item["parameters"], *item["post"].get("parameters", [])] for item in (before, after))
    assert all(one in new or one | {"required": True} in new for one in old)
    keys = [one for one in after["post"].get("parameters", []) if one["name"].lower() == "idempotency-key"]
    assert [key["required"] for key in keys] == [True]
    for status, own in before["post"]["responses"].items():
        described = after["post"]["responses"][status]
        assert described["description"] == own["description"]
        for media, content in own.get("content", {}).items():
            schema = described["content"][media]["schema"]
            assert content["schema"] in (schema, schema.get("anyOf", [None])[-1])


FILES = {
    "charge.yaml": {"parameters": [DRY], "responses": OK},
    "responses.yaml": OK,
    "parts/all.yaml": {"Key": ref("key.yaml"), "Dry": DRY, "List": [KEY], "Schema": ERROR},
    "parts/key.yaml": KEY,
    "parts/typed-key.yaml": KEY | {"schema": ref("all.yaml#/Schema")},
    "parts/content.yaml": response(ERROR)["content"],
    "parts/failed.yaml": response(ref("all.yaml#/Schema")),
}
SCHEMA = f"{POST}/responses/400/content/application~1problem%2Bjson/schema"
FOLLOWED: dict[str, dict[str, Any]] = {
    "the key in another file": {"post": {"parameters": [ref("parts/all.yaml#/Key")], "responses": OK}},
    "the path's key in another file": {"parameters": [ref("parts/all.yaml#/Key")], "post": {"responses": OK}},
    "pointers into a schema": {
        "post": {"responses": {"200": response(ref(SCHEMA)), "400": response(ERROR, "application/problem+json")}},
        "get": {"responses": {"200": response(ref(f"{SCHEMA}/properties/reason"))}},
    },
    "pointers to responses and parameters": {
        "post": {"parameters": [KEY, DRY], "responses": OK | {"409": response(ERROR)}},
        "get": {
            "parameters": [ref(f"{POST}/parameters/0"), ref(f"{POST}/parameters/1")],
            "responses": {status: ref(f"{POST}/responses/{status}") for status in ["200", "409"]},
        },
    },
    "descriptions beside references": {
        "post": {
            "parameters": [ref("#/components/parameters/Key", description="The order's number.")],
            "responses": {
                status: ref("#/components/responses/Any", description=f"Ours for {status}.")
                for status in ["200", "409", "default"]
            },
        }
    },
}
COMPONENTS = {"parameters": {"Key": KEY}, "responses": {"Any": response(ERROR)}}
REFUSED: dict[str, dict[str, Any]] = {
    "operation": {"post": ref("charge.yaml")},
    "responses": {"post": {"responses": ref("responses.yaml")}},
    "content": {"post": {"responses": {"409": {"description": "Failed.", "content": ref("parts/content.yaml")}}}},
    "response": {"post": {"responses": OK | {"409": ref("parts/failed.yaml"), "default": ref("parts/failed.yaml")}}},
    "parameters": {"post": {"parameters": ref("parts/all.yaml#/List"), "responses": OK}},
}


@pytest.mark.parametrize("case", FOLLOWED)
def test_every_reference_keeps_its_meaning(holdfast: Path, tmp_path: Path, case: str) -> None:
    document = write(tmp_path, FOLLOWED[case], FILES, **COMPONENTS)
    before, text = resolved(document), document.read_text()
    assert describe(holdfast, document, "--write") == 0
    assert_nothing_is_lost(before, resolved(document))
    validate(load(document), base_uri=document.as_uri())
    document.write_text(text)
    check_round_trip(holdfast, document)


def test_a_pointer_follows_a_parameter_that_the_key_has_moved(holdfast: Path, tmp_path: Path) -> None:
    document = write(tmp_path, {"post": {"responses": OK}})
    describe(holdfast, document, "--write")
    edited = load(document)
    edited["paths"]["/charges/{id}"]["post"]["parameters"].append(DRY)
    edited["paths"]["/charges/{id}"]["get"] = {"parameters": [ref(f"{POST}/parameters/1")], "responses": dict(OK)}
    document.write_text(json.dumps(edited))
    for policy in [POLICY, POLICY.replace("required", "off")]:
        describe(holdfast, document, "--write", policy=policy)
        assert resolved(document)["get"]["parameters"] == [DRY]


@pytest.mark.parametrize("case", REFUSED)
def test_a_reference_in_place_of_what_has_to_change_is_refused(holdfast: Path, tmp_path: Path, case: str) -> None:
    document = write(tmp_path, REFUSED[case], FILES)
    text = document.read_text()
    done = openapi(holdfast, document, "--write")
    assert (done.returncode, document.read_text()) == (2, text)
    assert "POST /charges/{id}" in done.stderr
    assert "@redocly/cli bundle" in done.stderr
    assert describe(holdfast, document, "--check", policy=POLICY.replace("required", "off")) == 0


@pytest.mark.parametrize(("name", "code"), [("Limit", 0), ("IdempotencyKey", 2)])
def test_a_parameter_that_cannot_be_read_is_named(holdfast: Path, tmp_path: Path, name: str, code: int) -> None:
    document = write(tmp_path, {"post": {"parameters": [ref(f"missing.yaml#/{name}")], "responses": OK}})
    done = openapi(holdfast, document)
    assert (done.returncode, f"missing.yaml#/{name}" in done.stderr) == (code, True)


@pytest.mark.parametrize(
    "target", ["https://shop.example/idempotency.yaml", "idempotency.yaml", "parts/typed-key.yaml"]
)
def test_a_key_of_the_path_that_cannot_be_copied_is_overridden(holdfast: Path, tmp_path: Path, target: str) -> None:
    document = write(tmp_path, {"parameters": [ref(target)], "post": {"responses": OK}}, FILES)
    done = openapi(holdfast, document, "--write")
    assert (done.returncode, target in done.stderr) == (0, True)
    (added,) = load(document)["paths"]["/charges/{id}"]["post"]["parameters"]
    assert (added["name"], added["required"]) == ("Idempotency-Key", True)
    assert describe(holdfast, document, "--check") == 0


@pytest.mark.parametrize(
    "referrer",
    [
        {"put": ref(POST)},
        {"x-featured": ref(POST)},
        {"get": {"responses": ref(f"{POST}/responses")}},
        {"get": {"responses": {"200": {"description": "Found.", "headers": ref(f"{POST}/responses/200/headers")}}}},
    ],
)
def test_a_reference_that_cannot_be_detached_is_named(holdfast: Path, tmp_path: Path, referrer: dict[str, Any]) -> None:
    document = write(tmp_path, {"post": {"responses": {"200": OK["200"] | {"headers": {}}}}, **referrer})
    done = openapi(holdfast, document, "--write")
    assert (done.returncode, "seems protected too" in done.stderr) == (0, True)
    assert describe(holdfast, document, "--check") == 0


def test_refusals_beside_a_default_keep_their_meaning_and_are_shared(holdfast: Path, tmp_path: Path) -> None:
    failed = {"responses": OK | {"default": response(ERROR)}}
    other = {"responses": OK | {"4XX": response({"type": "string"})}}
    document = write(tmp_path, {"post": failed, "patch": failed, "put": other})
    describe(holdfast, document, "--write", "--methods", "POST,PATCH,PUT")
    validate(load(document))
    written, item = load(document)["paths"]["/charges/{id}"], resolved(document)
    assert written["post"]["responses"]["409"] == written["patch"]["responses"]["409"]
    assert list(written["post"]["responses"]["409"]) == ["$ref"]
    for method, schema in [("post", ERROR), ("put", {"type": "string"})]:
        conflict = item[method]["responses"]["409"]
        assert "`outcome-unknown`" in conflict["description"]
        assert conflict["description"].endswith("Failed.")
        assert conflict["content"]["application/json"]["schema"]["anyOf"][1] == schema


@pytest.mark.soak
@pytest.mark.parametrize("bundler", BUNDLERS)
def test_bundlers_lose_nothing_of_a_described_document(holdfast: Path, tmp_path: Path, bundler: str) -> None:
    run([need_program("npm"), "install", "--ignore-scripts", "--prefix", tmp_path, BUNDLERS[bundler]])

    def bundle(document: Path) -> Path:
        offline = {"REDOCLY_TELEMETRY": "off", "REDOCLY_SUPPRESS_UPDATE_NOTICE": "true"}
        bundled = document.with_suffix(".bundled.json")
        run([tmp_path / "node_modules/.bin" / bundler, "bundle", document, "-o", bundled], env=offline)
        return bundled

    for case, item in (FOLLOWED | REFUSED).items():
        document = write(tmp_path, item, FILES, **COMPONENTS)
        before = resolved(bundle(document))
        # The refusal advises to bundle first.
        document = bundle(document) if case in REFUSED else document
        assert describe(holdfast, document, "--write") == 0
        bundled = bundle(document)
        assert_nothing_is_lost(before, resolved(bundled))
        validate(load(bundled))
