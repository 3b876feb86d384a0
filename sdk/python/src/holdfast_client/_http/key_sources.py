"""Keys that are not in the header of the profile: in another header, in a form, or in members of a JSON body."""

import json
import re
from collections.abc import Sequence
from typing import NoReturn, cast
from urllib.parse import unquote_plus

from ..keys import InvalidKeyError, key_from_parts
from ..model import Headers
from .admission import FoundKey, Head, KeyHeader, read_key, split_keys
from .envelopes import header as header_of
from .problems import Refusal
from .rules import HEADER_NAME

# Begins the detail of every refusal of a body that cannot be searched for its key.
READ_FROM = "the key is read from"
_MAX_MEMBERS = 8
_POINTER = re.compile(r"/([^~]|~[01])*")
_INDEX = re.compile(r"0|[1-9][0-9]{0,9}")
_IN_EMPTY_ARRAY = object()


class HeaderKey:
    """The key is the value of this header, and `Idempotency-Key` is ignored. Raises `ValueError`."""

    def __init__(self, header: str) -> None:
        if not HEADER_NAME.fullmatch(header):
            raise ValueError(f"{header!r} is not a header name: write one such as x-order-id")
        self.name = header.lower()
        self.place = f"the header {self.name}"

    def read(self, head: Head) -> FoundKey:
        lines = [value for name, value in head.headers if name == self.name]
        if head.has_joined_lines:
            lines = [line for value in lines for line in split_keys(value)]
        return read_key([(self.name, line) for line in lines], self.name)


class FormKey:
    """The key is this field of an HTML form, or `Idempotency-Key` in a request without it. Raises `ValueError`."""

    def __init__(self, field: str) -> None:
        if not re.fullmatch(r"[A-Za-z0-9_.-]+", field):
            raise ValueError(f"{field!r} is not a field name: write one such as idempotency_key")
        self._field = field
        self.place = f"the field {field} of the form"

    def read(self, headers: Headers, body: bytes | bytearray, max_bytes: int) -> FoundKey:
        kind, is_whole = (header_of(headers, "content-type") or "").lower(), len(body) <= max_bytes
        value = ""
        if kind.startswith("application/x-www-form-urlencoded"):
            value = self._in_pairs(body[:max_bytes].decode("latin-1"), is_whole=is_whole)
        elif kind.startswith("multipart/form-data"):
            value = self._in_parts(body[:max_bytes].decode("latin-1"))
        found = read_key([("idempotency-key", value)] if value else headers, "idempotency-key")
        if found is None and value is None and (not is_whole or header_of(headers, "content-encoding")):
            detail = f"{READ_FROM} the beginning of the form: send {self._field} first, uncompressed"
            return Refusal("key-invalid", detail)
        return found

    def _in_pairs(self, text: str, *, is_whole: bool) -> str | None:
        for pair in text.split("&")[: None if is_whole else -1]:
            if pair.startswith(f"{self._field}="):
                return unquote_plus(pair.partition("=")[2], "latin-1")
        return None

    def _in_parts(self, text: str) -> str | None:
        delimiter = next((line for line in text.split("\r\n") if line.startswith("--")), "--")
        wanted = f"content-disposition:form-data;name={self._field.lower()}"
        # What follows the last delimiter is the end of the form, or a part that was cut.
        for part in text.split(f"\r\n{delimiter}")[:-1]:
            head, _, value = part.partition("\r\n\r\n")
            if wanted in re.sub('[ "]', "", head).lower().split("\r\n"):
                return value
        return None


class BodyKey:
    """The key is made of an operation's name and 1 to 8 members of a JSON body. Raises `ValueError`.

    With `BodyKey("refund", ["/order/id"])`, the body `{"order": {"id": 7}}` has the key `refund:7`.
    """

    def __init__(self, name: str, members: Sequence[str]) -> None:
        if not name or isinstance(members, str) or not 1 <= len(members) <= _MAX_MEMBERS:
            raise ValueError(f'a key needs a name and 1 to {_MAX_MEMBERS} members: write BodyKey("refund", ["/id"])')
        for member in members:
            if not _POINTER.fullmatch(member):
                raise ValueError(f"{member!r} is not a JSON Pointer: write one such as /order/id")
        self._name = name
        self._members = tuple(members)
        self.place = f"{', '.join(members)} of the JSON body"

    def read(self, body: bytes | bytearray, max_bytes: int) -> FoundKey:
        """A body that cannot be read does not count as one without a key: the application may be able to read it."""
        if not body:
            return None
        if len(body) > max_bytes:
            return Refusal("key-invalid", f"{READ_FROM} the body: send at most {max_bytes} bytes")
        try:
            document = _parse(body)
        except ValueError, RecursionError:
            return Refusal("key-invalid", f"{READ_FROM} the body: send uncompressed JSON in UTF-8")
        values: list[str] = []
        for member in self._members:
            value = _resolve(document, member)
            if value is None or value is _IN_EMPTY_ARRAY or value == "":
                return None
            if not isinstance(value, str):
                return Refusal("key-invalid", f"{member} is part of the key: send a string or a 64-bit integer")
            values.append(value)
        return bare_key(self._name, *values)

    def points_into_empty_array(self, body: bytes | bytearray) -> bool:
        """For a body in which `read` has found no key."""
        document = _parse(body) if body else None
        return any(_resolve(document, member) is _IN_EMPTY_ARRAY for member in self._members)


def bare_key(name: str, *values: str) -> KeyHeader | Refusal:
    try:
        key = key_from_parts(name, *values)
    except InvalidKeyError as error:
        return Refusal("key-invalid", str(error))
    return KeyHeader(key, key)


def _parse(body: bytes | bytearray) -> object:
    return json.loads(body.decode("utf-8-sig"), parse_int=_integer, parse_constant=_refuse_constant)


def _integer(literal: str) -> str | float:
    """Returns the digits of an integer that may be part of a key."""
    fits = len(literal) <= 20 and literal != "-0" and -(2**63) <= int(literal) < 2**64
    return literal if fits else float(literal)


def _refuse_constant(name: str) -> NoReturn:
    raise ValueError(f"{name} is not JSON")


def _resolve(value: object, pointer: str) -> object:
    for token in pointer.split("/")[1:]:
        if isinstance(value, dict):
            value = cast(dict[str, object], value).get(token.replace("~1", "/").replace("~0", "~"))
        elif isinstance(value, list) and _INDEX.fullmatch(token):
            items = cast(list[object], value)
            if not items:
                return _IN_EMPTY_ARRAY
            value = items[int(token)] if int(token) < len(items) else None
        else:
            return None
    return value
