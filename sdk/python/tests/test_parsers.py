"""Seeded properties of what reads foreign input. The seed is in the name of each test."""

import contextlib
import email.utils
import json
import random

import pytest
from simulation import grant

from holdfast_client import Envelope, FencingToken, InvalidKeyError, Request, keys
from holdfast_client._core import wire
from holdfast_client._core.runtime import Reply
from holdfast_client._http import admission, blocking, outgoing
from holdfast_client._http.memory import Budget, Share
from holdfast_client._saga.journal import Entry, Journal

pytestmark = pytest.mark.parametrize("seed", range(3))
ROUNDS = range(1000)


def text(rng: random.Random, alphabet: str, most: int) -> str:
    return "".join(rng.choices(alphabet, k=rng.randint(1, most)))


def mutated(rng: random.Random, data: bytes) -> bytes:
    at = rng.randrange(len(data))
    return data[:at] + text(rng, '"\\,:[]{}019-en \xff\0', 2).encode("latin-1") + data[at + rng.randint(0, 3) :]


def test_a_quoted_key_is_read_back_also_through_wsgi(seed: int) -> None:
    rng = random.Random(seed)
    for _ in ROUNDS:
        key = text(rng, 'ab"\\,;=~', 12)
        line = keys.quote_key(key)
        once, twice = (
            admission.read_key(
                blocking.head_of({"REQUEST_METHOD": "POST", "HTTP_IDEMPOTENCY_KEY": value}, b"/").headers,
                "idempotency-key",
            )
            for value in (line, f"{line},{line}")
        )
        assert once == admission.KeyHeader(key, line)
        assert "sent 2 times" in getattr(twice, "detail", "")


def test_a_header_value_is_a_valid_key_or_refused(seed: int) -> None:
    rng = random.Random(seed)
    for _ in ROUNDS:
        with contextlib.suppress(InvalidKeyError):
            key = keys.parse_header_value(mutated(rng, b'"hf1.eu.1.018f3c2e-7b1a-7c3d-9e4f-000000000000"'))
            assert str(keys.parse_key(key) or key) == key
            assert all("!" <= character <= "~" for character in key)


def test_dates(seed: int) -> None:
    rng = random.Random(seed)
    for _ in ROUNDS:
        moment = rng.randrange(2**33)
        date = email.utils.formatdate(moment, usegmt=True)
        assert admission.imf_fixdate(date) == moment == outgoing.retry_after(date, 0)
        changed = mutated(rng, date.encode()).decode("latin-1")
        assert outgoing.retry_after(changed, 0) >= 0
        if (found := admission.imf_fixdate(changed)) is not None and ":60 " not in changed:
            assert email.utils.formatdate(found, usegmt=True) == changed


def test_fencing_tokens_keep_their_order(seed: int) -> None:
    rng = random.Random(seed)
    tokens = [FencingToken(rng.randrange(3), rng.getrandbits(rng.randint(1, 64))) for _ in ROUNDS]
    assert sorted(FencingToken.parse(str(token)) for token in tokens) == sorted(tokens)
    for invalid in ("1", "1.", "-1.2", "1.2.3", f"1.{2**64}", "1.\u0663"):
        with pytest.raises(ValueError, match="not a fencing token"):
            FencingToken.parse(invalid)


def test_a_journal_fits_its_checkpoint_and_damage_is_noticed(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(300):
        journal = Journal(b"null", [Entry("a", b'"%s"' % (b"x" * rng.choice([1, rng.randint(7000, 7200)])))])
        journal.refuse(text(rng, '"\\', 128), 422, text(rng, '"\\\n\U0001f600', 600))
        journal.undone = rng.randint(0, 1)
        assert len(journal.encode()) <= 8192
        assert Journal.decode(journal.encode()) == journal
        with contextlib.suppress(ValueError):
            damaged = Journal.decode(mutated(rng, journal.encode()))
            assert Journal.decode(damaged.encode()) == damaged


def test_a_damaged_response_is_never_definite_by_mistake(seed: int) -> None:
    rng = random.Random(seed)
    problem = json.dumps({"code": "c", "detail": "d", "definite": False, "retryable": True, "retry_after_ms": 5})
    for _ in ROUNDS:
        assert not wire.failure(Reply(503, {}, mutated(rng, problem.encode()))).definite
        with contextlib.suppress(*wire.MALFORMED):
            outcome = wire.reserve_outcome(json.loads(mutated(rng, json.dumps(grant()).encode())))
            assert isinstance(outcome, wire.Granted)


def test_a_budget_is_never_exceeded_and_evicts_only_slow_bodies(seed: int) -> None:
    rng, budget = random.Random(seed), Budget(1000)
    shares, began = [Share(lambda: None) for _ in range(8)], dict[Share, float]()
    for step in ROUNDS:
        now, index = step / 10, rng.randrange(8)
        share, evicted = shares[index], {share for share in shares if share.is_evicted}
        if rng.random() < 0.2:
            budget.free(share)
            shares[index] = Share(lambda: None)
        elif budget.reserve(share, rng.randint(1, 300), now):
            began.setdefault(share, now)
        assert sum(share.size for share in shares) <= 1000
        assert all(now - began[share] >= 1 for share in shares if share.is_evicted and share not in evicted)
    for share in shares:
        budget.free(share)
    assert budget.reserve(Share(), 1000, 0)


def test_a_call_is_plain_json_whatever_the_length_of_its_body(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        body, name = rng.randbytes(rng.randrange(6000)), rng.choice(['"body_base64":""', "body_base64", "\\"])
        envelope = wire.encode_envelope(Envelope(201, body, [("a", name)]))
        for part in (wire.encode_fingerprint(Request("POST", name, body=body)), {"envelope": envelope}, {}):
            call = {"key": name, **part, "seen": 7}
            assert wire.to_json(call) == json.dumps(call, separators=(",", ":")).encode()
