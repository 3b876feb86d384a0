"""A proxy that makes a store refuse calls as `overloaded`, over HTTP/JSON and in gRPC sessions.

In a session it makes these calls invalid, and replaces the store's failures. So the store still writes every frame.
"""

import asyncio
import contextlib
from collections.abc import Callable

from . import wire
from .processes import free_port

#: The fields of a Protobuf message: tags with integers or bytes.
_Fields = list[tuple[int, int | bytes]]

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_DATA_FRAME = 0
_BYTES = 2
# Tags in the messages of a session.
_ITEM, _UNUSED, _RESERVE, _LOOKUP, _PEEK, _FAILURE = (number << 3 | _BYTES for number in (1, 9, 10, 15, 18, 20))
#: Code, definite, and a pause of 1 ms.
_OVERLOADED: _Fields = [(1 << 3 | _BYTES, b"overloaded"), (3 << 3, 1), (4 << 3, 1)]
_PROBLEM = {"code": "overloaded", "status": 429, "detail": "", "retryable": True, "definite": True, "retry_after_ms": 1}


class Overload:
    """Refuses every Reserve, and with `refuses_reads` every Peek and Lookup. Other calls reach the store."""

    def __init__(self, store_port: int) -> None:
        self.port = free_port()
        self.refuses_reads = False
        self._store_port = store_port
        self._listener: asyncio.Server | None = None

    async def start(self) -> None:
        """Begins to listen."""
        self._listener = await asyncio.start_server(self._accept, wire.HOST, self.port)

    def close(self) -> None:
        """Stops listening."""
        if self._listener:
            self._listener.close()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(*wire.BROKEN, asyncio.CancelledError):
            first = await reader.readexactly(len(_PREFACE))
            if first != _PREFACE:
                await wire.answer_requests(self._answer, reader, writer, first)
                return
            from_store, to_store = await asyncio.open_connection(wire.HOST, self._store_port)
            to_store.write(first)
            await asyncio.gather(_copy(reader, to_store, self._invalidate), _copy(from_store, writer, _overload))

    async def _answer(self, request: wire.Request, writer: asyncio.StreamWriter) -> None:
        # Calls in a session in JSON would pass unseen.
        is_read = request.target.startswith(("/v1/peek", "/v1/keys/"))
        is_refused = request.target in ("/v1/reserve", "/v1/session") or (self.refuses_reads and is_read)
        response = wire.json_response(_PROBLEM, 429) if is_refused else await wire.send(self._store_port, request)
        writer.write(response.encode())

    def _invalidate(self, call: _Fields) -> _Fields:
        refused = (_RESERVE, _LOOKUP, _PEEK) if self.refuses_reads else (_RESERVE,)
        return [(_UNUSED if tag in refused else tag, value) for tag, value in call]


def _overload(answer: _Fields) -> _Fields:
    return [(tag, _encode(_OVERLOADED) if tag == _FAILURE else value) for tag, value in answer]


async def _copy(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, change: Callable[[_Fields], _Fields]
) -> None:
    with contextlib.closing(writer), contextlib.suppress(*wire.BROKEN):
        while True:
            head = await reader.readexactly(9)
            data = await reader.readexactly(int.from_bytes(head[:3], "big"))
            # The messages of other methods do not parse as those of a session.
            with contextlib.suppress(ValueError, IndexError):
                data = _change_items(data, change) if head[3] == _DATA_FRAME else data
            writer.write(len(data).to_bytes(3, "big") + head[3:] + data)


def _change_items(data: bytes, change: Callable[[_Fields], _Fields]) -> bytes:
    """Changes each call or answer in a frame. The messages of these scenarios are too short to span two frames."""
    changed = b""
    while data:
        message, data = _split(data[5:], int.from_bytes(data[1:5], "big"))
        fields = _decode(message)
        for at, (tag, item) in enumerate(fields):
            if tag == _ITEM and isinstance(item, bytes):
                fields[at] = (tag, _encode(change(_decode(item))))
        message = _encode(fields)
        changed += len(message).to_bytes(5, "big") + message
    return changed


def _decode(data: bytes) -> _Fields:
    fields: _Fields = []
    while data:
        tag, data = _read_varint(data)
        value, data = _read_varint(data)
        if tag & 7 == _BYTES:
            value, data = _split(data, value)
        elif tag & 7:
            raise ValueError("a session has no such field")
        fields.append((tag, value))
    return fields


def _encode(fields: _Fields) -> bytes:
    return b"".join(
        _varint(tag) + (_varint(value) if isinstance(value, int) else _varint(len(value)) + value)
        for tag, value in fields
    )


def _split(data: bytes, length: int) -> tuple[bytes, bytes]:
    if length > len(data):
        raise ValueError("the data ends early")
    return data[:length], data[length:]


def _read_varint(data: bytes) -> tuple[int, bytes]:
    higher, rest = _read_varint(data[1:]) if data[0] & 0x80 else (0, data[1:])
    return higher << 7 | data[0] & 0x7F, rest


def _varint(value: int) -> bytes:
    return bytes([value]) if value < 0x80 else bytes([value & 0x7F | 0x80]) + _varint(value >> 7)
