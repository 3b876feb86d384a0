"""`consume`, idempotent functions, the fixtures, and the examples of their guides."""

# pyright: reportMissingTypeStubs=false, reportUnknownLambdaType=false, reportUnknownArgumentType=false

import asyncio
import contextlib
import itertools
import json
import re
import signal
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, cast

import boto3
import celery
import httpx
import pytest
from moto.server import ThreadedMotoServer
from support import GUIDES, LIMIT, REQUEST, eventually, example, free_port, granted, recording, resolve_all, state_of

import holdfast_client as hf
from holdfast_client import AsyncClient, Client, Envelope, Execution, Request
from holdfast_client._core import jobs
from holdfast_client.celery import idempotent_task
from holdfast_client.testing import dev_store


def flag(execution: Execution) -> Envelope:
    return Envelope.json(200, execution.possible_duplicate)


def raising(error: Exception) -> Callable[..., Envelope]:
    def handler(*_: object) -> Envelope:
        raise error

    return handler


def brief(decision: hf.Decision) -> str:
    assert (decision.delay >= 1) == (decision.action == "later")
    return f"{decision.action} {decision.reason}"


def test_decisions(either: Client) -> None:
    grant = granted(either.reserve("k", REQUEST, endpoint="default"))
    assert brief(either.consume("k", REQUEST, flag)) == "later in_progress"
    grant.release()
    assert brief(either.consume("k", REQUEST, flag)) == "acknowledge executed"
    assert brief(either.consume("k", REQUEST, flag)) == "acknowledge replayed"
    assert brief(either.consume("k", Request.json(1), flag)) == "dead_letter mismatch"
    for size in (1_100_000, 8_000_000):
        assert brief(either.consume("large", Request.json("x" * size), flag)) == "dead_letter invalid"
    for key in ("", "a b", None):
        assert brief(either.consume(cast(str, key), REQUEST, flag)) == "dead_letter invalid"


@pytest.mark.parametrize(
    "error", [OSError(), hf.NotExecutedError(hf.ReplayUnavailable(200)), hf.InvalidKeyError("empty")]
)
def test_only_a_repeatable_failure_is_retried(either: Client, error: Exception) -> None:
    def fail(key: str, **options: Any) -> str:
        return brief(either.consume(key, REQUEST, raising(error), lease=0.1, **options))

    # A busy machine may miss the start of so short a lease.
    eventually(lambda: fail("k", repeatable=True) == "later handler_failed")
    assert either.consume("k", REQUEST, flag, wait=LIMIT / 2, repeatable=True).envelope == Envelope.json(200, True)
    eventually(lambda: fail("held") == "dead_letter handler_failed")
    decision = either.consume("held", REQUEST, flag, wait=LIMIT / 2)
    assert brief(decision) == "dead_letter outcome_unknown"
    assert all(way in str(decision.error) for way in ("NotNow", "release_for", "repeatable", "key resolve"))
    assert fail("released", release_for=Exception).startswith("later")


def test_a_handler_that_did_nothing(either: Client) -> None:
    def release(execution: Execution) -> Envelope:
        execution.disposition = "released"
        return Envelope(200)

    decision = either.consume("k", REQUEST, raising(hf.NotNow(7)))
    assert (brief(decision), decision.delay) == ("later not_now", 7)
    assert brief(either.consume("k", REQUEST, release)) == "later not_now"
    assert either.consume("k", REQUEST, flag).envelope == Envelope.json(200, False)


def test_unknown_is_never_acknowledged() -> None:
    with dev_store("--severity", "critical") as address, Client(address) as client:
        granted(client.reserve("k", REQUEST, endpoint="default")).extend(0.05)
        eventually(lambda: state_of(client, "k") == "outcome_unknown")
        assert brief(client.consume("k", REQUEST, flag, repeatable=True)) == "dead_letter outcome_unknown"
    with Client(f"127.0.0.1:{free_port()}", retry=hf.RetryPolicy(attempts=1)) as client:
        assert brief(client.consume("k", REQUEST, flag)) == "later store_failed"


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        (hf.NotExecutedError(hf.InDoubt(0)), "later in_doubt"),
        (hf.NotExecutedError(hf.Superseded(1)), "later superseded"),
        (hf.NotExecutedError(hf.Limited("rate", 2)), "later limited"),
        (hf.NotExecutedError(hf.Limited("attempts", 2)), "dead_letter limited"),
        (hf.NotExecutedError(hf.ReplayUnavailable(200)), "acknowledge replay_unavailable"),
        (hf.StoreError("forbidden", "", True), "later store_failed"),
        (hf.NotExecutedError(hf.Expired()), "dead_letter expired"),
        (hf.GrantExpiredError(), "later store_failed"),
    ],
)
def test_rare_outcomes(client: Client, error: Exception, expected: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(jobs, "run", raising(error))
    assert brief(client.consume("k", REQUEST, flag)) == expected


def test_an_idempotent_method(client: Client) -> None:
    calls: list[object] = []

    class Shop:
        @client.idempotent("refund", key=lambda _self, order, line: (order["id"], line))
        def refund(self, order: dict[str, object], line: int = 1) -> object:
            calls.append(order)
            return len(calls), line

    assert Shop().refund({"id": 7, "cents": 5}) == Shop().refund(order={"cents": 5, "id": 7}) == [1, 1]
    assert state_of(client, "refund:7:1") == "completed"
    with pytest.raises(hf.NotExecutedError, match="Mismatch"):
        Shop().refund({"id": 7, "cents": 6})
    for missing in (None, "", 1.5, True):
        with pytest.raises(hf.InvalidKeyError, match="part 2"):
            Shop().refund({"id": missing})
    with pytest.raises(TypeError, match="payload="):
        Shop().refund({"id": 8, "card": object()})
    assert len(calls) == 1


def test_an_idempotent_coroutine(store: str) -> None:
    client, order = AsyncClient(store), uuid.uuid4()

    @client.idempotent("charge", key=lambda order: order, payload=lambda _: None, wait=LIMIT / 2)
    async def charge(order: uuid.UUID) -> str:
        return uuid.uuid4().hex

    async def main() -> None:
        async with client:
            assert len(set(await asyncio.gather(charge(order), charge(order), charge(order)))) == 1

    asyncio.run(main())


def test_functions_that_are_refused(client: Client, store: str) -> None:
    with pytest.raises(TypeError, match="AsyncClient"):
        client.idempotent("a", key=str)(asyncio.sleep)
    with pytest.raises(TypeError, match="no async function"):
        AsyncClient(store).idempotent("a", key=str)(cast(Any, flag))
    with pytest.raises(TypeError, match="generator"):
        client.idempotent("a", key=str)(client.list_keys)
    with pytest.raises(TypeError, match="unknown options"):
        cast(Any, client).idempotent("a", key=str, leese=1)
    with pytest.raises(TypeError, match="has not finished"):
        client.idempotent("a", key=lambda: 1)(lambda: client.list_keys())()


def test_a_store_that_does_not_start(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(RuntimeError, match="--unknown"), dev_store("--unknown"):
        pass
    monkeypatch.setenv("HOLDFAST_BIN", "./missing")
    with pytest.raises(RuntimeError, match="HOLDFAST_BIN"), dev_store():
        pass


def test_the_error_of_a_concurrent_call_names_wait(client: Client) -> None:
    @client.idempotent("refund", key=lambda: 7)
    def refund() -> None:
        with pytest.raises(hf.NotExecutedError, match="set wait="):
            refund()

    refund()


def test_the_example_of_a_function(store: str, capsys: pytest.CaptureFixture[str]) -> None:
    with example("../consumers.md", "refunds.py", store)["client"] as client:
        assert [each.key for each in client.list_keys(endpoint="refund")] == ["refund:7"]
    assert capsys.readouterr().out == "refunding 7\n"


@pytest.fixture
def sqs(monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setenv("no_proxy", "*")
    server = ThreadedMotoServer("127.0.0.1", port := free_port(), verbose=False)
    server.start()
    session: Any = boto3.Session(aws_access_key_id="test", aws_secret_access_key="test", region_name="us-east-1")
    yield session.client("sqs", endpoint_url=f"http://127.0.0.1:{port}")
    server.stop()


def test_the_example_for_sqs(sqs: Any, client: Client, store: str) -> None:
    poll, paid = example("../consumers.md", "sqs_consumer.py", store)["poll"], list[tuple[int, bool]]()
    # Without the example's delay, a message would not return within the test.
    queue, dead = (sqs.create_queue(QueueName=n, Attributes={"VisibilityTimeout": "3600"})["QueueUrl"] for n in "qd")

    def pay(order: Any, execution: Execution) -> Envelope:
        paid.append((order["id"], execution.possible_duplicate))
        return Envelope(204)

    def deliver(body: str) -> None:
        sqs.send_message(QueueUrl=queue, MessageBody=body)
        poll(client, sqs, queue, dead, pay)

    def length(url: str) -> int:
        names = ["ApproximateNumberOfMessages", "ApproximateNumberOfMessagesNotVisible"]
        return sum(map(int, sqs.get_queue_attributes(QueueUrl=url, AttributeNames=names)["Attributes"].values()))

    for body in ('{"id": 1}', '{"id": 1}', '{"id": 1, "cents": 5}', '{"id": null}', "{}", "[]", "text"):
        deliver(body)
    assert (paid, length(queue), length(dead)) == ([(1, False)], 0, 5)

    def skip_delay(params: dict[str, Any], **_: object) -> None:
        assert params["VisibilityTimeout"] >= 1
        params["VisibilityTimeout"] = 0

    sqs.meta.events.register("before-parameter-build.sqs.ChangeMessageVisibility", skip_delay)
    crashed = granted(client.reserve("pay:2", Request.json({"id": 2}), endpoint="pay"))
    deliver(json.dumps({"id": 2}))
    assert (len(paid), length(queue)) == (1, 1)
    crashed.extend(0.05)
    eventually(lambda: poll(client, sqs, queue, dead, pay) or length(queue) == 0)
    assert (paid, length(dead)) == ([(1, False)], 6)
    sqs.send_message(QueueUrl=queue, MessageBody='{"id": 3}')
    poll(client, sqs, queue, dead, raising(OSError()))
    assert (length(queue), length(dead)) == (0, 7)


def move_messages(sqs: Any, source_arn: str, destination_arn: str | None) -> None:
    """Stands in for `StartMessageMoveTask`, which moto lacks, with the conditions that AWS documents."""

    def attributes(url: str) -> dict[str, str]:
        return sqs.get_queue_attributes(QueueUrl=url, AttributeNames=["All"])["Attributes"]

    urls = {attributes(url)["QueueArn"]: url for url in sqs.list_queues()["QueueUrls"]}
    policies = [json.loads(attributes(url).get("RedrivePolicy", "{}")) for url in urls.values()]
    assert source_arn in [policy.get("deadLetterTargetArn") for policy in policies], (
        "the source is no dead-letter queue"
    )
    # A message that was sent to a dead-letter queue has no source queue to return to.
    assert destination_arn, "CouldNotDetermineMessageSource"
    for message in sqs.receive_message(QueueUrl=urls[source_arn], MaxNumberOfMessages=10)["Messages"]:
        sqs.send_message(QueueUrl=urls[destination_arn], MessageBody=message["Body"])
        sqs.delete_message(QueueUrl=urls[source_arn], ReceiptHandle=message["ReceiptHandle"])


def test_the_guide_brings_dead_letters_of_sqs_back_after_the_verdict(sqs: Any, client: Client, store: str) -> None:
    poll, paid = example("../consumers.md", "sqs_consumer.py", store)["poll"], list[int]()
    [command] = re.findall("`aws sqs start-message-move-task (.*?)`", (GUIDES / "../consumers.md").read_text())
    arns = {name: f"arn:aws:sqs:us-east-1:123456789012:{name}" for name in ("DEAD_LETTERS_ARN", "QUEUE_ARN")}
    flags = {flag: arns[name] for flag, name in itertools.batched(command.split(), 2, strict=True)}
    policy = json.dumps({"deadLetterTargetArn": arns["DEAD_LETTERS_ARN"], "maxReceiveCount": 1000})
    dead = sqs.create_queue(QueueName="DEAD_LETTERS_ARN")["QueueUrl"]
    queue = sqs.create_queue(QueueName="QUEUE_ARN", Attributes={"RedrivePolicy": policy})["QueueUrl"]

    def pay(order: Any, _execution: Execution) -> Envelope:
        paid.append(order["id"])
        return Envelope(204)

    def fail(_order: object, execution: Execution) -> Envelope:
        granted_lease = {"tenant": execution.tenant, "key": execution.key, "token": execution.token, "lease_ms": 50}
        httpx.post(f"http://{store}/v1/extend", json=granted_lease, trust_env=False).raise_for_status()
        eventually(lambda: state_of(client, execution.key) == "outcome_unknown")
        raise OSError

    def redrive(count: int) -> None:
        move_messages(sqs, flags["--source-arn"], flags.get("--destination-arn"))
        for _ in range(count):
            poll(client, sqs, queue, dead, pay)

    for order in (1, 2, 3):
        sqs.send_message(QueueUrl=queue, MessageBody=json.dumps({"id": order}))
        poll(client, sqs, queue, dead, fail)
    granted(client.claim("pay:1", "test")).complete(Envelope(204))
    assert client.resolve_not_executed(granted(client.claim("pay:2", "test")), "test", "test")
    redrive(3)
    assert paid == [2]
    resolve_all(client)
    redrive(1)
    assert paid == [2, 3]
    assert not any(sqs.receive_message(QueueUrl=url).get("Messages") for url in (queue, dead))


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_a_stop_of_the_consumer_of_sqs_holds_no_key(sqs: Any, client: Client, store: str, number: int) -> None:
    work = example("../consumers.md", "sqs_consumer.py", store)["work"]
    queue, dead = (sqs.create_queue(QueueName=f"{name}{number}")["QueueUrl"] for name in "qd")
    sqs.send_message_batch(QueueUrl=queue, Entries=[{"Id": n, "MessageBody": f'{{"id": {n}}}'} for n in "12345"])

    def pay(order: Any, _execution: Execution) -> Envelope:
        if order["id"] == 3:
            signal.raise_signal(number)
        return Envelope(204)

    with contextlib.ExitStack() as handlers:
        for each in (signal.SIGINT, signal.SIGTERM):
            handlers.callback(
                signal.signal, each, signal.signal(each, lambda *_: pytest.fail("the consumer is killed"))
            )
        work(client, sqs, queue, dead, pay)
    assert [key.state for key in client.list_keys()] == ["completed"] * 3


def test_only_the_message_of_a_queue_is_a_job(store: str, client: Client) -> None:
    def ship(order: str) -> str:
        return order

    with recording(store) as (proxy, calls), Client(proxy, tenant=client.tenant) as own:
        own.consume("message", REQUEST, lambda _: own.consume("nested", REQUEST, flag).envelope or Envelope(500))
        own.run("run", REQUEST, flag)
        app: Any = celery.Celery(broker="memory://", set_as_current=False)
        task = app.task(name="task", base=idempotent_task(own, key=str), shared=False)(ship)
        task("direct")
        task.apply(["eager"]).get()
        task.push_request(called_directly=False)
        task("sent")
    reserves = [json.loads(call.body) for call in calls if call.target == "/v1/reserve"]
    assert len(reserves) == 6
    jobs = {each["key"]: (each["kind"], len(each["worker"])) for each in reserves if {"kind", "worker"} & each.keys()}
    assert jobs == {"message": ("job", 16), "task:sent": ("job", 16)}


def test_a_paused_worker_waits_before_it_returns_a_message(either: Client) -> None:
    held = [brief(either.consume(f"k{number}", REQUEST, raising(OSError()))) for number in range(5)]
    started, decision = time.monotonic(), either.consume("next", REQUEST, flag)
    assert (held, brief(decision)) == (["dead_letter handler_failed"] * 5, "later limited")
    assert time.monotonic() - started >= 1
    assert either.run("request", REQUEST, flag).status == "executed"
    eventually(lambda: either.consume("next", REQUEST, flag).reason == "executed")


def test_not_now_releases_only_its_own_key(client: Client) -> None:
    busy = raising(hf.NotNow(7))
    flags: list[bool] = []

    def order(execution: Execution) -> Envelope:
        flags.append(execution.possible_duplicate)
        with ThreadPoolExecutor() as pool:
            return pool.submit(client.run, "mail", REQUEST, busy).result().envelope

    decisions = [client.consume("order", REQUEST, order, lease=600, wait=LIMIT / 2, repeatable=True) for _ in range(3)]
    assert flags == [False, True, True]
    assert {(brief(decision), decision.delay) for decision in decisions} == {("later outcome_unknown", 7)}
    assert brief(client.consume("held", REQUEST, order)) == "dead_letter outcome_unknown"
    assert client.run("mail", REQUEST, flag).envelope == Envelope.json(200, False)
