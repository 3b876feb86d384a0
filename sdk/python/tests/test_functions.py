"""Which results of a function are stored, and which of its calls are the same."""

import builtins
import contextlib
import copy
import enum
import functools
import hashlib
import importlib
import json
import runpy
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any, NamedTuple, cast
from uuid import UUID

import flask
import pydantic
import pytest
from starlette.responses import StreamingResponse
from support import REQUEST, eventually, granted, new_name, state_of
from werkzeug.datastructures import MultiDict

from holdfast_client import AsyncClient, Client, Digest, Envelope, NotExecutedError, Request


class Currency(enum.Enum):
    EUR = "eur"


class Money(NamedTuple):
    amount: Decimal
    currency: Currency


@dataclass(frozen=True, slots=True)
class Charge:
    id: UUID
    money: Money


class Invoice(pydantic.BaseModel):
    total: Decimal
    due: date
    secret: pydantic.SecretStr | None = None


def returning(client: Client, value: object) -> Any:
    """Returns a function that fails if it is executed twice."""
    values = [value]
    return client.idempotent("f", key=lambda: 1)(lambda: values.pop())


@pytest.mark.parametrize(
    "value",
    [
        Decimal("19.90"),
        {"at": datetime(2030, 1, 2, tzinfo=UTC), 7: (time(3), timedelta(1, 2, 3), b"\xff", {1})},
        [Charge(UUID(int=7), Money(Decimal(1), Currency.EUR)), ["Decimal", "1"]],
        Invoice(total=Decimal("0.10"), due=date(2030, 1, 2)),
    ],
)
def test_a_result_keeps_its_type(client: Client, value: object) -> None:
    function = returning(client, value)
    assert repr(function()) == repr(function()) == repr(value)


@pytest.mark.parametrize("value", [object(), Invoice(total=Decimal(1), due=date.min, secret=pydantic.SecretStr("s"))])
def test_another_result_completes_its_key(client: Client, value: object, caplog: pytest.LogCaptureFixture) -> None:
    function = returning(client, value)
    assert function() is value
    assert "cannot be stored" in caplog.text
    with pytest.raises(NotExecutedError, match="ReplayUnavailable"):
        function()


def test_a_circular_result_is_searched_once(client: Client) -> None:
    reads: list[object] = []

    class Order(dict[str, object]):
        def values(self) -> Any:
            reads.append(self)
            return super().values()

    order = Order()
    order["lines"] = [{"order": order} for _ in range(10)]
    assert returning(client, order)() is order
    assert len(reads) == 1


def test_a_result_whose_class_has_changed(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    function = returning(client, Currency.EUR)
    function()
    monkeypatch.setitem(globals(), "Currency", pytest.fail)
    with pytest.raises(NotExecutedError, match="ReplayUnavailable"):
        function()


def test_an_effect_without_an_envelope_completes_its_key(client: Client) -> None:
    with pytest.raises(TypeError, match="return an Envelope"):
        client.run("k", REQUEST, lambda _: cast(Any, None))
    assert state_of(client, "k") == "completed"


def as_released(client: Client, key: str, **arguments: object) -> object:
    """Makes a call with the fingerprint of version 0.3.0."""
    digest = Digest(hashlib.sha256(json.dumps(arguments, sort_keys=True).encode()).digest())
    return client.run(key, digest, lambda _: Envelope.json(200, "old")).envelope.parse_json()


def test_arguments_that_json_omits_are_compared(client: Client) -> None:
    def key(order: int, *_: object) -> int:
        return order

    @client.idempotent("book", key=key)
    def book(order: int, form: object, cls: str) -> str:
        return "new"

    form = MultiDict({"seat": ["1A", "1B"]})
    assert book(1, form, "economy") == book(1, form.copy(), "economy") == "new"
    for other in ((form, "first"), (MultiDict({"seat": ["1A", "9F"]}), "economy")):
        with pytest.raises(NotExecutedError, match="Mismatch"):
            book(1, *other)
    assert as_released(client, "book:1", order=1, form=form) == "new"
    assert as_released(client, "book:2", order=2, form=form) == book(2, form, "economy") == "old"


def test_a_default_may_be_passed_or_omitted(client: Client) -> None:
    def key(order: int, *_: object) -> int:
        return order

    @client.idempotent("pay", key=key)
    def pay(order: int, currency: str = "EUR", parts: object = 1, clock: object = time) -> str:
        return "new"

    assert pay(1) == pay(1, "EUR") == pay(1, parts=1) == as_released(client, "pay:1", order=1) == "new"
    assert pay(2, "EUR") == pay(2) == as_released(client, "pay:2", order=2, currency="EUR") == "new"
    assert as_released(client, "pay:3", order=3, parts=1) == pay(3, "EUR") == "old"
    for currency, parts in (("USD", 1), ("EUR", True)):
        with pytest.raises(NotExecutedError, match="Mismatch"):
            pay(1, currency, parts)


def test_a_response_has_the_usual_types_as_json() -> None:
    charge = Charge(UUID(int=7), Money(Decimal("1.50"), Currency.EUR))
    assert Envelope.json(200, [charge, time(3), Invoice(total=Decimal(1), due=date.min)]).parse_json() == [
        {"id": str(charge.id), "money": ["1.50", "eur"]},
        "03:00:00",
        {"total": "1", "due": "0001-01-01", "secret": None},
    ]


class Card(pydantic.BaseModel, extra="allow"):
    number: pydantic.SecretStr = pydantic.SecretStr("1")
    holder: str = pydantic.Field(default="a", exclude=True)
    issuer: pydantic.HttpUrl = pydantic.HttpUrl("https://bank.test")


@dataclass
class Credit:
    cents: int

    @functools.cached_property
    def euros(self) -> float:
        return self.cents / 100


class Debit(Credit):
    pass


def taking(client: Client, **options: Any) -> Callable[..., str]:
    def key(*_: object) -> int:
        return 1

    @client.idempotent("f", key=key, **options)
    def function(value: object, fee: Decimal = Decimal(0)) -> str:
        return new_name()

    return function


@pytest.mark.parametrize(
    ("value", "other"),
    [
        (UUID(int=1), str(UUID(int=1))),
        (date.min, datetime.min),
        (Decimal(10), Decimal(100)),
        (Decimal(10**40), Decimal(10**40 + 1)),
        (Credit(1), Credit(2)),
        (Credit(1), Debit(1)),
        (Card(), Card(number=pydantic.SecretStr("2"))),
        (Card(), Card(holder="b")),
        (Card(), Card.model_validate({"unknown": 1})),
    ],
)
def test_typed_arguments_are_compared(client: Client, value: object, other: object) -> None:
    function = taking(client)
    assert function(value) == function(copy.deepcopy(value)) == function(value, Decimal("0.00"))
    with pytest.raises(NotExecutedError, match="Mismatch"):
        function(other)


def test_the_fingerprint_of_typed_arguments_is_frozen(client: Client) -> None:
    """Each process orders this set in another way."""
    function, credit = taking(client), Credit(1)
    rest = [set("abcdefgh"), Card(), Charge(UUID(int=7), Money(Decimal(1), Currency.EUR)), date.min, b"\xff"]
    first = function({"credit": credit, "total": Decimal("19.9"), "rest": rest})
    assert credit.euros
    assert function({"rest": rest, "total": Decimal("19.90"), "credit": credit}) == first
    record = client.lookup("f:1")
    assert record
    assert record.fingerprint.hex() == "b895ead54a9e6c21bef2b4b5615ed22c894d8af7e847e75e92ba25071a27cedf"


def test_an_endpoint_that_is_named_later(client: Client) -> None:
    assert taking(client)(7) == taking(client, endpoint="refund")(7)
    client.run("k", Request.json(7), lambda _: Envelope(204))
    with pytest.raises(NotExecutedError, match="Mismatch"):
        client.run("k", Request.json(7), lambda _: Envelope(204), endpoint="refund")


def test_a_result_that_is_no_json_is_unavailable(client: Client) -> None:
    @client.idempotent("refund", key=lambda: 7, lapse_for=KeyError)
    def refund() -> str:
        raise KeyError

    with pytest.raises(KeyError):
        refund()
    eventually(lambda: state_of(client, "refund:7") == "outcome_unknown")
    granted(client.claim("refund:7", "test")).complete(Envelope(200, b"re_7"))
    with pytest.raises(NotExecutedError, match="ReplayUnavailable"):
        refund()


def test_an_annotation_may_be_imported_only_for_type_checking(client: Client) -> None:
    module: dict[str, Any] = {}
    exec("def refund(order: Order) -> Receipt: return order", module)
    assert client.idempotent("refund", key=str)(module["refund"])("7") == "7"


def test_a_second_function_with_one_name_is_refused(client: Client, store: str) -> None:
    def mail(order: str, _to: str = "") -> None: ...

    async def charge(order: str) -> None: ...

    for same in (mail, functools.partial(mail, _to="ada"), functools.cache(mail)):
        client.idempotent("order", key=str)(same)
    AsyncClient(store).idempotent("order", key=str, tenant=new_name())(charge)
    AsyncClient("127.0.0.1:1", tenant=client.tenant).idempotent("order", key=str)(charge)
    for _ in range(2):
        with pytest.raises(ValueError, match=r"<locals>\.mail at .*<locals>\.charge at"):
            AsyncClient(store, tenant=client.tenant).idempotent("order", key=str)(charge)


def test_a_module_may_be_loaded_again(client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def source(*names: str) -> str:
        return "".join(f"\n@client.idempotent('order', key=str)\ndef {name}(order): return 1\n" for name in names)

    name = f"shop_{new_name()}"
    file = tmp_path / f"{name}.py"
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    monkeypatch.setattr(builtins, "client", client, raising=False)
    file.write_text(source("charge"))
    module = importlib.import_module(name)
    for text in ("\n" + source("charge"), source("renamed")):
        file.write_text(text)
        importlib.reload(module)
        runpy.run_path(str(file))
    file.write_text(source("handle", "handle"))
    with pytest.raises(ValueError, match="both have the name"):
        importlib.reload(module)


def test_a_cell_of_a_notebook_may_run_again(client: Client) -> None:
    def run(cell: int, name: str) -> None:
        text = f"@client.idempotent('order', key=str)\ndef {name}(order): return {cell}"
        exec(compile(text, f"/cells/{cell}.py", "exec"), namespace)

    namespace: dict[str, Any] = {"client": client}
    run(1, "charge")
    run(2, "charge")
    with pytest.raises(ValueError, match="both have the name"):
        run(3, "mail")


class Refund(dict[str, int]):
    def __init__(self, amount: object) -> None:
        super().__init__(order=7)
        self._amount = amount


class Parcel(list[int]):
    __slots__ = ("_weight",)

    def __init__(self, weight: int) -> None:
        super().__init__()
        self._weight = weight


@dataclass
class Holder:
    content: object


@pytest.mark.parametrize("make", [Refund, Parcel, lambda amount: [Holder({"of": Refund(amount)})]])  # pyright: ignore[reportUnknownLambdaType, reportUnknownArgumentType]
def test_a_private_attribute_is_compared(client: Client, make: Callable[[int], object]) -> None:
    function = taking(client)
    assert function(make(100)) == function(make(100))
    with pytest.raises(NotExecutedError, match="Mismatch"):
        function(make(999))
    with pytest.raises(TypeError, match="payload="):
        function(Refund(object()))


@pytest.mark.parametrize(
    "result",
    [
        iter("pay"),
        {"payments": [iter("pay")]},
        [[[[[[[[[frozenset([iter("pay")])]]]]]]]]],
        contextlib.contextmanager(lambda: (step for step in "p"))(),
        StreamingResponse(iter("pay")),
        flask.Response(iter("pay")),
    ],
)
def test_a_result_that_has_yet_to_work_completes_no_key(client: Client, result: object) -> None:
    with pytest.raises(TypeError, match="has not finished"):
        returning(client, result)()
    assert state_of(client, "f:1") == "held"
