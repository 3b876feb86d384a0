"""The part of HTTP/1.1 (RFC 9112) that calls to a node need, without I/O.

Each protected request makes two calls. Through httpx they take more processor time than everything else together.
"""

import functools
import re
from collections.abc import Generator

from .._core.runtime import Reply, Send

# It yields whenever it needs more bytes.
type Reading[T] = Generator[None, None, T]

_MAX_HEAD_BYTES = 64 * 1024
MAX_RESPONSE_BYTES = 64 * 1024 * 1024
_STATUS_LINE = re.compile(r"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: [^\r\n]*)?")
_HEADER_LINE = re.compile(r"([!-9;-~]+):([^\0\r\n]*)")
_LENGTH = re.compile(r"[0-9]{1,18}")
_CHUNK_LINE = re.compile(r"([0-9A-Fa-f]{1,15})[ \t]*(?:;.*)?")


class ProtocolError(ConnectionError):
    """The response is malformed, incomplete or too large."""


def encode_request(send: Send) -> memoryview:
    """Unlike bytes, a view does not show the access token in the frames that an error report has."""
    lines = [
        f"{'GET' if send.body is None else 'POST'} {send.target} HTTP/1.1",
        f"host: {send.node.partition('//')[2]}",
    ]
    lines += [f"{name}: {value}" for name, value in send.headers]
    if send.body is not None:
        lines.append(f"content-length: {len(send.body)}")
    return memoryview("\r\n".join([*lines, "", ""]).encode("latin-1") + (send.body or b""))


class ResponseParser:
    """Reads one response. Afterwards `is_reusable` says whether its connection can take another request."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._received = 0
        self._has_ended = False
        self._reading = self._response()
        self.is_reusable = False

    def feed(self, data: bytes) -> Reply | None:
        """Takes the next bytes, or none at the end of the connection. Raises `ProtocolError`."""
        self._buffer += data
        self._received += len(data)
        self._has_ended = not data
        if self._received > MAX_RESPONSE_BYTES:
            raise ProtocolError(f"the response has over {MAX_RESPONSE_BYTES} bytes")
        try:
            next(self._reading)
        except StopIteration as end:
            return end.value
        if self._has_ended:
            raise ProtocolError("the response is incomplete" if self._received else "there is no response")
        return None

    def _response(self) -> Reading[Reply]:
        status, headers, stays_open = yield from self._head()
        while status < 200:
            status, headers, stays_open = yield from self._head()
        if status in (204, 304):
            body = b""
        elif "transfer-encoding" in headers:
            if headers["transfer-encoding"].lower() != "chunked" or "content-length" in headers:
                raise ProtocolError("the framing of the response is not supported")
            body = yield from self._chunks()
        elif "content-length" in headers:
            body = yield from self._bytes(int(_matched(_LENGTH, headers["content-length"])[0]))
        else:
            while not self._has_ended:
                yield
            body, stays_open = bytes(self._buffer), False
        self.is_reusable = stays_open and not self._buffer
        return Reply(status, headers, body)

    def _head(self) -> Reading[tuple[int, dict[str, str], bool]]:
        first, *lines = (yield from self._until(b"\r\n\r\n")).split("\r\n")
        minor_version, status = _matched(_STATUS_LINE, first).groups()
        headers: dict[str, str] = {}
        for name, value in map(_header, lines):
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        return int(status), headers, minor_version == "1" and "close" not in headers.get("connection", "").lower()

    def _chunks(self) -> Reading[bytes]:
        body = bytearray()
        while size := int(_matched(_CHUNK_LINE, (yield from self._until(b"\r\n")))[1], 16):
            body += yield from self._bytes(size)
            if (yield from self._bytes(2)) != b"\r\n":
                raise ProtocolError("a chunk of the response is longer than its size")
        while (yield from self._until(b"\r\n")):
            pass  # Trailers are ignored.
        return bytes(body)

    def _until(self, end: bytes) -> Reading[str]:
        while (at := self._buffer.find(end, 0, _MAX_HEAD_BYTES)) < 0:
            if len(self._buffer) >= _MAX_HEAD_BYTES:
                raise ProtocolError(f"the head of the response has over {_MAX_HEAD_BYTES} bytes")
            yield
        return (yield from self._bytes(at + len(end)))[:at].decode("latin-1")

    def _bytes(self, count: int) -> Reading[bytes]:
        while len(self._buffer) < count:
            yield
        taken = bytes(self._buffer[:count])
        del self._buffer[:count]
        return taken


@functools.lru_cache(64)
def _header(line: str) -> tuple[str, str]:
    """Most lines are the same in every response."""
    name, value = _matched(_HEADER_LINE, line).groups()
    return name.lower(), value.strip(" \t")


def _matched(pattern: re.Pattern[str], text: str) -> re.Match[str]:
    if found := pattern.fullmatch(text):
        return found
    raise ProtocolError("the response is not valid HTTP/1.1")
