"""The vectors that the Rust code wrote."""

import asyncio
import base64
import dataclasses
import json
from collections.abc import Iterable
from typing import Any

import pytest
from simulation import execution_of
from support import PACKAGE

import holdfast_client as hf
from holdfast_client import keys
from holdfast_client._core.verdict import Facts, Finding, Inquiry, PeekAnswer, decide
from holdfast_client._http import admission, callers, envelopes, problems
from holdfast_client._http.rules import UNKNOWN_CONTRACT, EffectiveRules
from holdfast_client._saga.attempt import as_async

Json = dict[str, Any]


def vectors(name: str) -> Json:
    folder = "rust" if name in ("keys", "child") else "conformance"
    return json.loads((PACKAGE.parent / folder / "vectors" / f"{name}.json").read_bytes())


def each(name: str, member: str) -> pytest.MarkDecorator:
    cases = vectors(name)[member]
    assert cases
    return pytest.mark.parametrize("case", cases)


def rules_of(fields: Json) -> EffectiveRules:
    given = dict(fields)
    severity = given.pop("severity")
    webhook = given.pop("webhook", None)
    hours = {"critical": 168, "high": 72, "medium": 24, "low": 1}[severity]
    by_default = severity == "high" and "on_lapse" not in given
    on_lapse = given.pop("on_lapse", "hold" if severity in ("critical", "high") else "regrant")
    contract = dataclasses.replace(
        UNKNOWN_CONTRACT, on_lapse=on_lapse, hold_by_default=by_default, retention=hours * 3600
    )
    return EffectiveRules(hf.Rules(**given), contract, webhook)


def lines(headers: Iterable[Any]) -> list[tuple[str, str]]:
    return sorted(((name, value) for name, value in headers), key=lambda line: line[0])


def envelope_of(fields: Json) -> hf.Envelope:
    return hf.Envelope(fields["status"], base64.b64decode(fields["body_base64"]), lines(fields["headers"]))


def normalized(envelope: object) -> hf.Envelope:
    assert isinstance(envelope, hf.Envelope)
    return dataclasses.replace(envelope, headers=lines(envelope.headers))


@each("keys", "valid")
def test_partitions(case: Json) -> None:
    assert keys.partition(case["tenant"], case["key"], 2**64) == int(case["slot_hex"], 16)
    assert {n: keys.partition(case["tenant"], case["key"], int(n)) for n in case["partitions"]} == case["partitions"]
    tagged = keys.parse_key(case["key"])
    assert max(tagged.mint_epoch if tagged else 1, 1) == int(case["mint_epoch"])


@each("keys", "invalid")
def test_invalid_keys(case: Json) -> None:
    with pytest.raises(hf.InvalidKeyError) as raised:
        keys.parse_key(case["key"])
    assert raised.value.reason == case["error"]


@each("keys", "header_values")
def test_header_values(case: Json) -> None:
    try:
        found = {"key": keys.parse_header_value(bytes.fromhex(case["value_hex"]))}
    except hf.InvalidKeyError as error:
        found = {"error": error.reason}
    assert found.items() <= case.items()


@each("keys", "minted")
def test_minted_keys(case: Json) -> None:
    key = keys.TaggedKey.mint(
        case["home"], int(case["mint_epoch"]), int(case["unix_ms"]), bytes.fromhex(case["random_hex"])
    )
    assert (str(key), key.unix_ms) == (case["key"], int(case["unix_ms"]))


@each("child", "children")
def test_child_keys(case: Json) -> None:
    assert hf.child_key(case["parent"], case["step"]) == case["child"]
    assert hf.uuid_key(case["child"]) == case["uuid"]
    assert keys.is_uuid_key(case["uuid"])


@each("key-sources", "parts")
def test_keys_from_parts(case: Json) -> None:
    assert hf.key_from_parts(*case["parts"]) == case["key"]


@each("key-sources", "scopes")
def test_scoped_keys(case: Json) -> None:
    key = hf.scoped_key(case["scope"], case["key"])
    assert (key, hf.child_key(key, "charge")) == (case["scoped"], case["child"])
    assert keys.partition("shop", key, 2**64) == int(case["slot"])
    with pytest.raises(hf.InvalidKeyError):
        keys.parse_header_value(key.encode())
    with pytest.raises(hf.InvalidKeyError):
        hf.scoped_key("", case["key"])


def result_of(found: admission.FoundKey) -> str:
    return found.code if isinstance(found, problems.Refusal) else found.key if found else "none"


@each("key-sources", "bodies")
def test_keys_from_bodies(case: Json) -> None:
    assert result_of(hf.BodyKey(case["name"], case["members"]).read(case["body"].encode(), 1024)) == case["result"]


@each("key-sources", "webhooks")
def test_webhooks(case: Json) -> None:
    webhook, headers, body = hf.Webhook(case["sender"], case["secrets"]), lines(case["headers"]), case["body"].encode()
    found = webhook.verify(headers, body, 1024, int(case["now_unix_ms"]) / 1000) or webhook.read(headers, body)
    assert result_of(found) == case["result"]


@each("header-values", "keys")
def test_key_headers(case: Json) -> None:
    found = admission.read_key([("idempotency-key", line) for line in case["lines"]], "idempotency-key")
    assert (getattr(found, "key", None), getattr(found, "detail", None)) == (case.get("key"), case.get("error"))


@each("header-values", "endpoints")
def test_endpoint_names(case: Json) -> None:
    assert admission.endpoint_name(case["method"], case["path"]) == case["name"]


@each("header-values", "products")
def test_products(case: Json) -> None:
    assert admission.product([("user-agent", case["user_agent"])]) == case["product"]


@each("header-values", "described")
def test_described_headers(case: Json) -> None:
    headers = lines(case["headers"])
    assert admission.described_headers(headers, None) == (case["described"] and lines(case["described"]))
    selected_only = [line for line in headers if line[0] == "content-type"]
    expected = selected_only if case["without_credentials"] is None else lines(case["without_credentials"])
    assert admission.described_headers(headers, {"content-type"}) == expected


@each("header-values", "responses")
def test_response_headers(case: Json) -> None:
    marks = envelopes.Marks(rules_of({"severity": "high", "profile": case["profile"]}), case["key_line"], case["epoch"])
    expires = case["expires_at_unix_ms"] and int(case["expires_at_unix_ms"])
    assert lines(marks.apply(lines(case["before"]), case["status"], expires, case["unavailable"])) == lines(
        case["after"]
    )


ADMISSION = vectors("admission")


@each("admission", "cases")
def test_admission(case: Json) -> None:
    rules, head = rules_of(case["rules"]), admission.Head(case["method"], "/", lines(case["headers"]))
    found = admission.admit(head, rules, ADMISSION["protected_methods"], int(ADMISSION["now_unix_ms"]) / 1000)
    assert (found is None) == (case["admission"] == "pass")
    assert (found is not None and rules.stage == "observe") == (case["admission"] == "observe")
    assert [getattr(found, name, None) for name in ("key", "code")] == [case.get("key"), case.get("code")]
    assert getattr(found, "detail", None) == case.get("detail")


def test_secret_headers() -> None:
    names = vectors("callers")
    secret = [*names["secret"], *(f"x-a-{word}" for word in names["secret_words"])]
    assert [name for name in [*secret, *names["not_secret"]] if callers.is_secret(name)] == secret


def test_omitted_headers() -> None:
    names = vectors("callers")
    begun = [f"{prefix}{name}token" for name in names["omitted_beginnings"] for prefix in ("", "x-")]
    assert callers.fields_of([(name, "1") for name in (*names["omitted"], *begun)]) == {}


@each("callers", "cases")
def test_callers(case: Json) -> None:
    headers = [(name, value) for name, value in case["headers"]]
    sender = callers.Sender(case["key"], callers.host_of(headers), callers.fields_of(headers), case.get("named"))
    sender.add_joint_digest(case["digest_fields"])
    found: Json = {"host": "", **sender.members, "fields": dict(sender.members.get("fields", ()))}
    assert found == {name: case[name] for name in ("host", "fields", "caller", "joint_digest") if name in case}


def refusal_of(code: str, values: Json) -> problems.Refusal:
    after = values.get("retry_after_ms", 0) / 1000
    if "limit" in values:
        return problems.of_outcome(hf.Limited(values["limit"], after, values["quota"], values["window_s"]))
    made = {
        "key-invalid": lambda: problems.of_error(hf.StoreError(code, values["detail"], True)),
        "key-reused": lambda: problems.of_outcome(hf.Mismatch()),
        "in-progress": lambda: problems.of_outcome(hf.InProgress(after)),
        "outcome-unknown": lambda: problems.of_outcome(hf.OutcomeUnknown(values["attempt"], None)),
        "in-doubt": lambda: problems.of_outcome(hf.InDoubt(after)),
        "superseded": lambda: problems.of_outcome(hf.Superseded(int(values["epoch"]))),
        "request-timeout": lambda: problems.request_timeout(values["limit_ms"] / 1000),
        "store-unavailable": lambda: problems.store_unavailable(values["detail"], after),
        "store-refused": lambda: problems.store_refused(values["detail"]),
        "handler-failed": problems.handler_failed,
        "replay-unavailable": lambda: problems.replay_unavailable(envelopes.Outcome(**values)),
    }
    constants = {value.code: value for value in vars(problems).values() if isinstance(value, problems.Refusal)}
    return made[code]() if code in made else constants[code]


@pytest.mark.parametrize("case", [case for case in vectors("problems")["cases"] if not case["gateway_only"]])
def test_problems(case: Json) -> None:
    response = refusal_of(case["code"], case["with"]).response(
        rules_of(case["rules"]), case["epoch_header"], case["pages"]
    )
    assert normalized(response) == hf.Envelope(case["status"], case["body"].encode(), lines(case["headers"]))


@each("envelopes", "responses")
def test_stored_responses(case: Json) -> None:
    stored = envelopes.ending_of(envelope_of(case["response"]), rules_of(case["rules"])).response
    assert normalized(stored) == envelope_of(case["envelope"])


@each("envelopes", "outcomes")
def test_stored_outcomes(case: Json) -> None:
    stored = envelopes.encode_outcome(case["status"], case["reason"], case["sha256"])
    assert normalized(stored) == envelope_of(case["envelope"])


@each("envelopes", "decoded")
def test_decoded_envelopes(case: Json) -> None:
    decoded = envelopes.decode_envelope(envelope_of(case["envelope"]))
    if "response" in case:
        assert normalized(decoded) == envelope_of(case["response"])
    else:
        assert decoded == (envelopes.Outcome(**case["outcome"]) if "outcome" in case else None)


@each("sagas", "runs")
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_sagas(case: Json, kind: str) -> None:
    events: list[Json] = []

    def write(checkpoint: hf.Checkpoint) -> bool:
        assert checkpoint.name == f"saga:{case['saga']}"
        if sum("checkpoint" in event for event in events) == case.get("writes_fail_from"):
            return False
        events.append({"checkpoint": checkpoint.data.decode()})
        return True

    def act(script: Json) -> Any:
        if "not_now" in script:
            raise hf.NotNow() if script["not_now"] is None else hf.NotNow(script["not_now"] / 1000)
        if "refused" in script:
            raise hf.Refused(script["refused"], script["status"])
        if "error" in script:
            raise RuntimeError(script["error"])
        return script["ok"]

    def actions(planned: Json) -> tuple[Any, Any]:
        def do(step: hf.Step) -> Any:
            events.append({"do": planned["name"], "key": step.key})
            return act(planned["do"])

        def undo(step: hf.Step, result: Any) -> Any:
            events.append({"undo": planned["name"], "key": step.key, "result": result})
            return act(planned["undo"])

        return do, planned["undo"] and undo

    def finish() -> hf.Envelope:
        return hf.Envelope(201, hf.Envelope.json(201, act(case["finish"])).body)

    def function(steps: hf.Steps, _: Any) -> hf.Envelope:
        for planned in case["steps"]:
            steps.step(planned["name"], *actions(planned))
        return finish()

    async def async_function(steps: hf.AsyncSteps, _: Any) -> hf.Envelope:
        for planned in case["steps"]:
            do, undo = actions(planned)
            await steps.step(planned["name"], as_async(do), undo and as_async(undo))
        return finish()

    data = case["checkpoint"]
    previous = None if data is None else hf.Checkpoint(f"saga:{case['saga']}", data.encode())
    execution = execution_of(case["key"], previous, write)
    if kind == "sync":
        response = hf.Saga(case["saga"], function).run(case["input"], execution)
    else:
        response = asyncio.run(hf.AsyncSaga(case["saga"], async_function).run(case["input"], execution))
    expected = case["response"]
    assert events == case["events"], case["note"]
    assert execution.disposition == case["disposition"], case["note"]
    assert normalized(response) == hf.Envelope(
        expected["status"], expected["body"].encode(), lines(expected["headers"])
    )


@each("gate", "cases")
def test_the_steps_of_the_gate(case: Json) -> None:
    facts = Facts(
        is_overload=case["is_overload"],
        is_heard=case["is_heard"],
        answer=case["answer"] and PeekAnswer[case["answer"].upper()],
        addresses=case["addresses"],
        inquiries=[Inquiry(Finding[found.upper()], PeekAnswer[said.upper()]) for found, said in case["inquiries"]],
        has_waited=case["has_waited"],
    )
    assert decide(facts).name.lower() == case["step"]
