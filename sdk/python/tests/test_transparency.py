"""With a key an application behaves as it does without one, apart from the headers of idempotency."""

import os
import random
from dataclasses import replace

import pytest
from adapters import ADAPTERS, Answer, Script, Service
from support import new_name, state_of

from holdfast_client import Client, Rules

pytestmark = [pytest.mark.usefixtures("database"), pytest.mark.filterwarnings("ignore:StreamingHttpResponse must")]

SEED = int(os.environ.get("SEED", "2"))
ROUNDS = 60
HEADERS = [("location", "/there"), ("set-cookie", "a=1"), ("set-cookie", "b=2"), ("x-own", "1, 2"), ("etag", '"e"')]
# Servers add the last two on their own.
IGNORED = ("idempotency-", "holdfast-", "stripe-should-retry", "date", "content-length")


def random_script(chance: random.Random) -> Script:
    status = chance.choice([200, 201, 201, 204, 302, 307, 400, 408, 409, 429, 500, 503])
    sizes = [] if status == 204 else chance.choices([1, 40, 700], k=chance.randrange(4))
    chunks = [chance.randbytes(size) for size in sizes]
    if chunks and chance.random() < 0.3:
        chunks.insert(chance.randint(1, len(chunks)), b"")
    kind = ("content-type", chance.choice(["text/plain", "application/json", "text/event-stream"]))
    return Script(
        status,
        (kind, *chance.sample(HEADERS, chance.randrange(4))),
        tuple(chunks),
        is_stream=chance.random() < 0.6,
        has_task=chance.random() < 0.5,
        fails_in=chance.choice([None, None, None, "handler", "body", "task"]),
    )


def comparable(answer: Answer) -> Answer:
    return replace(answer, headers=[line for line in answer.headers if not line[0].startswith(IGNORED)])


@pytest.mark.parametrize("adapter", ADAPTERS)
def test_a_key_changes_nothing(adapter: str, store: str, client: Client) -> None:
    service, chance = Service(adapter, store, client, rules=Rules(max_response_bytes=1000)), random.Random(SEED)
    for _ in range(ROUNDS):
        script, body = random_script(chance), chance.randbytes(chance.choice([0, 5, 3000]))
        without, seen = comparable(service.post(script, None, body=body)), service.seen
        service.verdicts.clear()
        protected = comparable(service.post(script, key := new_name(), body=body))
        assert (protected, service.seen) == (without, seen), f"SEED={SEED} {script}"
        assert getattr(service.executions[-1], "key", None) == key
        assert service.verdicts[:1] in (["executed"], ["released"], ["unknown"], ["died"]), f"SEED={SEED} {script}"


@pytest.mark.parametrize("adapter", ["wsgi", "flask", "django", "django-asgi"])
def test_a_body_that_fails_before_its_first_byte_is_not_stored(adapter: str, store: str, client: Client) -> None:
    service = Service(adapter, store, client, rules=Rules(lease=1))
    assert service.post(Script(chunks=(), is_stream=True, fails_in="body")).error == "ZeroDivisionError: body"
    assert state_of(client, "k") in ("held", "lapsed")
    assert service.verdicts == ["died"]
