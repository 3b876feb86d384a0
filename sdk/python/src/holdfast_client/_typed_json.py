"""Results that plain JSON cannot hold. Every value but a JSON scalar is written as a list that begins with its type.

The format is stored, so the names of types never change. Reading imports no module, and creates only the types below.
"""

import base64
import dataclasses
import enum
import functools
import json
import sys
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any, cast
from uuid import UUID

CONTENT_TYPE = "application/vnd.holdfast.python+json"

# How each type is written and read. A `datetime` is also a `date`, so it comes first.
VALUES: dict[type[Any], tuple[Callable[[Any], object], Callable[[Any], object]]] = {
    Decimal: (str, Decimal),
    UUID: (str, UUID),
    datetime: (datetime.isoformat, datetime.fromisoformat),
    date: (date.isoformat, date.fromisoformat),
    time: (time.isoformat, time.fromisoformat),
    timedelta: (lambda span: [span.days, span.seconds, span.microseconds], lambda parts: timedelta(*parts)),
    bytes: (lambda data: base64.b64encode(data).decode(), base64.b64decode),
}
_READERS = {kind.__name__: read for kind, (_, read) in VALUES.items()}
_COLLECTIONS: dict[str, Any] = {"list": list, "tuple": tuple, "set": set, "frozenset": frozenset, "dict": dict}


def dumps(value: object) -> str:
    """Raises an exception for a value that `loads` would not restore."""
    text = json.dumps(_encode(value), separators=(",", ":"))
    loads(text)
    return text


def loads(text: str | bytes) -> Any:
    """Raises an exception if a class is not imported, or no longer fits what is stored."""
    return _decode(json.loads(text))


def as_plain(value: Any) -> object:
    """Converts a value for a response that any client reads, so its type is not kept."""
    if isinstance(value, Decimal | UUID):
        return str(value)
    if isinstance(value, date | time):
        return value.isoformat()
    match family_of(value.__class__):
        case "enum":
            return value.value
        case "pydantic":
            return value.model_dump(mode="json", by_alias=True)
        case "dataclass":
            return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        case _:
            raise TypeError(f"Object of type {type(value).__name__} is not JSON serializable")


def _encode(value: Any) -> object:
    kind = value.__class__
    if family := family_of(kind):
        return [family, kind.__module__, kind.__qualname__, _encode(_state(family, value))]
    if value is None or isinstance(value, str | int | float):
        return value
    for known, (write, _) in VALUES.items():
        if issubclass(kind, known):
            return [known.__name__, write(value)]
    for name, known in _COLLECTIONS.items():
        if issubclass(kind, known):
            return [name, *map(_encode, value.items() if name == "dict" else value)]
    raise TypeError(f"{kind.__name__} is not stored")


def _decode(value: object) -> Any:
    if not isinstance(value, list):
        return value
    name, *content = cast(list[Any], value)
    if name in _READERS:
        return _READERS[name](*content)
    if name in _COLLECTIONS:
        return _COLLECTIONS[name](map(_decode, content))
    module, path, state = content
    kind = functools.reduce(getattr, path.split("."), sys.modules[module])
    if not name or family_of(kind) != name:
        raise TypeError(f"{path} is no {name}")
    return _restore(name, kind, _decode(state))


def family_of(kind: Any) -> str | None:
    bases: tuple[object, ...] = kind.__mro__
    if enum.Enum in bases:
        return "enum"
    if tuple in bases and hasattr(kind, "_fields"):
        return "namedtuple"
    if hasattr(kind, "model_validate_json"):
        return "pydantic"
    return "dataclass" if dataclasses.is_dataclass(kind) else None


def _state(family: str, value: Any) -> object:
    if family == "enum":
        return value.value
    if family == "namedtuple":
        return value._asdict()
    if family == "dataclass":
        fields = {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
        return {**getattr(value, "__dict__", {}), **fields}
    text = value.model_dump_json(by_alias=True, round_trip=True)
    # A model may mask or omit fields.
    if value.model_validate_json(text) != value:
        raise TypeError("the model differs from its JSON")
    return text


def _restore(family: str, kind: Any, state: Any) -> object:
    if family == "enum":
        return kind(state)
    if family == "namedtuple":
        return kind(**state)
    if family == "pydantic":
        return kind.model_validate_json(state)
    # The constructor would apply `__post_init__` a second time.
    value = kind.__new__(kind)
    for name, member in state.items():
        object.__setattr__(value, name, member)
    if not all(hasattr(value, field.name) for field in dataclasses.fields(kind)):
        raise TypeError(f"{kind.__name__} has a field that is not stored")
    return value
