"""The fingerprint of arguments that plain JSON cannot hold. It is stored, so the digest of a value never changes.

The format of results would not do. It has the order of sets and the module of a class, which differ between processes,
and the JSON of a pydantic model, which is the same for two models that differ in a secret or an excluded field.
"""

import dataclasses
import functools
import hashlib
import inspect
import json
import sys
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

from ._typed_json import VALUES, family_of


def digest(value: object) -> bytes:
    """Raises `TypeError` for a value of an unknown type, and `ValueError` for one that contains itself."""
    try:
        # No JSON text has this prefix, so `Decimal(1)` cannot collide with the plain list that stands for it here.
        return hashlib.sha256(f"typed {json.dumps(_canonical(value))}".encode()).digest()
    except RecursionError:
        raise ValueError("the value contains itself") from None


def hidden_attributes(value: Any) -> Iterator[object]:
    """Yields what subclasses of the types of JSON keep in attributes, such as an amount. No digest of them has that."""
    kind = value.__class__
    if value is None or kind in (str, int, float, bool):
        return
    if family := family_of(kind):
        yield from hidden_attributes(_state(family, value))
        return
    # The attributes of a form of Django or Werkzeug say how it was parsed.
    if not hasattr(value, "getlist") and issubclass(kind, str | int | float | list | tuple | dict):
        state = getattr(value, "__dict__", {}) | {name: getattr(value, name, None) for name in _slots(value.__class__)}
        if state:
            yield state
    if issubclass(kind, dict | list | tuple):
        for member in [value[name] for name in sorted(value, key=str)] if issubclass(kind, dict) else value:
            yield from hidden_attributes(member)


def _canonical(value: Any) -> object:
    kind = value.__class__
    if value is None or issubclass(kind, str | int | float):
        return value
    if family := family_of(kind):
        return ["object", kind.__name__, _canonical(_state(family, value))]
    if issubclass(kind, Decimal) and value.is_finite():
        return ["Decimal", _without_trailing_zeros(value)]
    for known, (write, _) in VALUES.items():
        if issubclass(kind, known):
            return [known.__name__, write(value)]
    if issubclass(kind, list | tuple):
        return ["list", *map(_canonical, value)]
    if issubclass(kind, set | frozenset):
        return ["set", *sorted(map(_canonical, value), key=json.dumps)]
    if issubclass(kind, dict):
        # In the forms of Django and Werkzeug, `items` has only one value of a repeated field.
        items = [(name, value.getlist(name)) for name in value] if hasattr(value, "getlist") else value.items()
        return ["dict", *sorted(map(_canonical, items), key=json.dumps)]
    if hasattr(kind, "get_secret_value"):
        return ["secret", _canonical(value.get_secret_value())]
    if issubclass(kind, getattr(sys.modules.get("pydantic"), "AnyUrl", ())):
        return ["url", str(value)]
    raise TypeError(f"{kind.__name__} cannot be compared")


def _slots(kind: type) -> Iterator[str]:
    for base in kind.__mro__:
        if "__slots__" in vars(base):
            yield from (name for name, member in vars(base).items() if inspect.ismemberdescriptor(member))


def _state(family: str, value: Any) -> object:
    if family == "enum":
        return value.value
    if family == "namedtuple":
        return value._asdict()
    # A cached property appears with its first use, so the retry with the same object would be a mismatch.
    state = {
        name: member
        for name, member in getattr(value, "__dict__", {}).items()
        if not isinstance(inspect.getattr_static(value.__class__, name, None), functools.cached_property)
    }
    # `Box[int](1)` has this attribute, and the equal `Box(1)` does not.
    state.pop("__orig_class__", None)
    if family == "pydantic":
        return [state, value.__pydantic_extra__ or None, value.__pydantic_private__ or None]
    names = [field.name for field in dataclasses.fields(value)]
    return state | {name: getattr(value, name) for name in names if hasattr(value, name)}


def _without_trailing_zeros(number: Decimal) -> str:
    """A database returns 19.9 as 19.90. `normalize` would also round, to the precision of the current thread."""
    sign, digits, _ = number.as_tuple()
    return f"{'-' * sign}0.{''.join(map(str, digits)).rstrip('0')}e{number.adjusted() + 1}" if number else "0"
