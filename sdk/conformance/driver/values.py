"""JSON values of scenarios: variables, and comparison with patterns. No I/O."""

import hashlib
import json
import re
from collections.abc import Callable, Collection
from typing import Any, cast

Object = dict[str, Any]

_VARIABLE = re.compile(r"\$\{([^}]+)\}")
_SHOWN_CHARACTERS = 200


class Violation(Exception):
    """The server under test did not do what a rule says."""


def require(holds: object, message: str) -> None:
    """Raises a `Violation` with the message unless the condition holds."""
    if not holds:
        raise Violation(message)


def known_members(value: Object, names: Collection[str]) -> Object:
    """Returns the object. Refuses other members than these: a misspelled expectation would check nothing."""
    unknown = sorted(set(value) - set(names))
    if unknown:
        raise ValueError(f"unknown members {unknown}: use {sorted(names)}")
    return value


def substitute(value: Any, resolve: Callable[[str], Any]) -> Any:
    """Replaces each `${name}` in texts. A text that is one variable takes the type of its value."""
    if isinstance(value, str):
        whole = _VARIABLE.fullmatch(value)
        return resolve(whole[1]) if whole else _VARIABLE.sub(lambda found: str(resolve(found[1])), value)
    if isinstance(value, list):
        return [substitute(item, resolve) for item in cast(list[Any], value)]
    if isinstance(value, dict):
        return {name: substitute(item, resolve) for name, item in cast(Object, value).items()}
    return value


def difference(pattern: Any, actual: Any, where: str) -> str | None:
    """Describes the first difference between a value and a pattern; `None` if the value matches.

    An object matches if the members that the pattern names do; `null` matches an absent member. Lists match item by
    item. An object with one member that begins with `@` is an operator.
    """
    if isinstance(pattern, dict):
        members = cast(Object, pattern)
        if any(name.startswith("@") for name in members):
            return None if _operator_holds(members, actual) else _describe(members, actual, where)
        if not isinstance(actual, dict):
            return _describe(members, actual, where)
        found = cast(Object, actual)
        parts = [(item, found.get(name), f"{where}.{name}") for name, item in members.items()]
    elif isinstance(pattern, list):
        items = cast(list[Any], pattern)
        if not isinstance(actual, list) or len(items) != len(cast(list[Any], actual)):
            return _describe(items, actual, where)
        parts = [(item, cast(Any, actual[index]), f"{where}[{index}]") for index, item in enumerate(items)]
    else:
        is_equal = pattern == actual and isinstance(pattern, bool) == isinstance(actual, bool)
        return None if is_equal else _describe(pattern, actual, where)
    return next(filter(None, (difference(*part) for part in parts)), None)


def require_match(pattern: Any, actual: Any, where: str) -> None:
    """Raises a `Violation` unless the value matches the pattern."""
    found = difference(pattern, actual, where)
    require(found is None, str(found))


def sha256(data: bytes) -> str:
    """Returns the SHA-256 of the bytes in lower-case hex."""
    return hashlib.sha256(data).hexdigest()


def child_key(parent: str, step: str) -> str:
    """Returns the child of an opaque key, by the rules of `IdempotencyKey::child`."""
    parts = b"".join(len(part).to_bytes(4, "big") + part for part in (parent.encode(), step.encode()))
    return "child." + sha256(b"holdfast child key v1\0" + parts)


def fencing_order(token: str) -> tuple[int, int]:
    """Returns a value by which fencing tokens are ordered."""
    epoch, sequence = token.split(".")
    return int(epoch), int(sequence)


def _operator_holds(pattern: Object, actual: Any) -> bool:
    ((operator, operand),) = pattern.items()
    match operator:
        case "@regex":
            return isinstance(actual, str) and re.fullmatch(operand, actual, re.DOTALL) is not None
        case "@one_of":
            return any(difference(option, actual, "") is None for option in operand)
        case "@not":
            return difference(operand, actual, "") is not None
        case "@has":
            items = cast(list[Any], actual) if isinstance(actual, list) else []
            return any(difference(operand, item, "") is None for item in items)
        case "@between":
            return isinstance(actual, int | float) and operand[0] <= actual <= operand[1]
        case _:
            raise ValueError(f"unknown operator {operator}: use @regex, @one_of, @not, @has or @between")


def _describe(pattern: Any, actual: Any, where: str) -> str:
    expected, found = (json.dumps(value)[:_SHOWN_CHARACTERS] for value in (pattern, actual))
    return f"{where} is {found}, expected {expected}"
