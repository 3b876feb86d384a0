"""`release_for` and `lapse_for`. A retry that has to wait for the whole lease fails its test."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import tenacity
from support import LIMIT, REQUEST, state_of

from holdfast_client import Client, Envelope, Execution, NotNow, current_execution

TIMES: dict[str, Any] = {"lease": 600, "wait": LIMIT / 2, "repeatable": True}


def raising(error: type[Exception]) -> Callable[[Execution], Envelope]:
    def effect(_: Execution) -> Envelope:
        raise error

    return effect


def is_retry_flagged(client: Client, key: str) -> bool:
    result = client.run(key, REQUEST, lambda execution: Envelope.json(200, execution.possible_duplicate), **TIMES)
    return result.envelope.parse_json()


def test_retries_of_tenacity(client: Client) -> None:
    errors, flags = [ConnectionRefusedError(), ValueError(), ConnectionRefusedError()], list[bool]()

    @tenacity.retry(stop=tenacity.stop_after_attempt(4))
    @client.idempotent("pay", key=lambda: 7, release_for=ConnectionRefusedError, lapse_for=Exception, **TIMES)
    def pay() -> str:
        execution = current_execution()
        assert execution
        flags.append(execution.possible_duplicate)
        if errors:
            raise errors.pop(0)
        return "paid"

    # The second release does not remove the flag that an earlier attempt has caused.
    assert (pay(), pay(), flags) == ("paid", "paid", [False, False, True, True])


@pytest.mark.parametrize(("lapse_for", "is_flagged"), [(Exception, False), (OSError, True), (TimeoutError, True)])
def test_the_narrower_class_decides(either: Client, lapse_for: type[Exception], is_flagged: bool) -> None:
    named: dict[str, Any] = {"release_for": (KeyError, OSError), "lapse_for": lapse_for, **TIMES}
    with pytest.raises(TimeoutError):
        either.run("job", REQUEST, raising(TimeoutError), **named)
    assert either.consume("message", REQUEST, raising(TimeoutError), **named).reason == "handler_failed"
    assert is_retry_flagged(either, "job") == is_retry_flagged(either, "message") == is_flagged


def test_another_error_keeps_its_lease_and_its_attributes(client: Client) -> None:
    decision = client.consume("k", REQUEST, raising(ValueError), release_for=OSError, lapse_for=KeyError, **TIMES)
    assert client.consume("k", REQUEST, raising(ValueError), wait=0.2).reason == "in_progress"
    assert vars(decision.error) == {}


@pytest.mark.parametrize(("error", "inner"), [(OSError, OSError), (OSError, ()), (NotNow, ())])
def test_the_error_of_an_inner_job_flags_the_outer_one(client: Client, error: type[Exception], inner: Any) -> None:
    def order(_: Execution) -> Envelope:
        with ThreadPoolExecutor() as pool:
            return pool.submit(client.run, "mail", REQUEST, raising(error), release_for=inner).result().envelope

    with pytest.raises(error):
        client.run("order", REQUEST, order, release_for=Exception, **TIMES)
    assert is_retry_flagged(client, "order")


def test_a_disposition_overrides_the_class(client: Client) -> None:
    def effect(execution: Execution) -> Envelope:
        execution.disposition = "lapses"
        raise OSError

    client.consume("k", REQUEST, effect, release_for=OSError, **TIMES)
    assert is_retry_flagged(client, "k")


def test_unfinished_work_is_not_released(client: Client) -> None:
    with pytest.raises(TypeError, match="has not finished"):
        client.idempotent("f", key=lambda: 1, release_for=TypeError)(lambda: iter("work"))()
    assert state_of(client, "f:1") in ("held", "outcome_unknown")


@pytest.mark.parametrize("given", [OSError(), "OSError", (OSError, KeyboardInterrupt)])
def test_only_classes_of_errors_are_accepted(client: Client, given: Any) -> None:
    with pytest.raises(TypeError, match="subclass of Exception"):
        client.idempotent("f", key=str, release_for=given)
