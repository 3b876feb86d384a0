"""What the WSGI and the Django middleware share: bodies that are files and iterators."""

import contextlib
import io
import itertools
import time
from collections.abc import Callable, Iterator, Mapping
from typing import Any
from urllib.parse import quote, urlsplit

from .._core.runtime import run_blocking
from ..execution import EXECUTION, STEP, Execution, bound
from ..model import Headers
from . import problems
from .admission import Head, split_keys
from .envelopes import content_length
from .recorder import Opening, Recorder
from .request_body import RequestBody
from .request_count import RequestCount, is_bodiless
from .upload import Upload

_READ_BYTES = 64 * 1024
# A server's `read` waits for all the bytes that it is asked for. With Python's default of 128 KiB, a handler that reads
# the beginning of a slow upload would wait for much that it does not need.
_READ_AHEAD_BYTES = 8 * 1024
_CONTENT = ("CONTENT_TYPE", "CONTENT_LENGTH")
_KEY_HEADERS = ("idempotency-key", "repeatability-request-id")
_VISIBLE = "".join(map(chr, range(0x21, 0x7F)))


def escape_target(raw: bytes) -> str:
    """Percent-encodes what no valid target has, and changes nothing else."""
    return quote(raw, safe=_VISIBLE)


def escape_path(decoded: bytes) -> str:
    """Restores a path that the server has decoded."""
    return quote(decoded, safe="/:@!$&'()*+,;=")


def head_of(environ: Mapping[str, Any], path: bytes) -> Head:
    """`path` is the decoded path, for servers that do not pass the original one."""
    headers: list[tuple[str, str]] = []
    for variable, value in environ.items():
        if (variable in _CONTENT and value) or (variable.startswith("HTTP_") and variable[5:] not in _CONTENT):
            name = variable.removeprefix("HTTP_").replace("_", "-").lower()
            lines = split_keys(str(value)) if name in _KEY_HEADERS else [str(value)]
            headers += [(name, line) for line in lines]
    if raw := environ.get("RAW_URI") or environ.get("REQUEST_URI"):
        target = escape_target(raw.encode("latin-1", "replace"))
        if not target.startswith("/"):
            target = urlsplit(target)._replace(scheme="", netloc="").geturl()
    else:
        query = escape_target(environ.get("QUERY_STRING", "").encode("latin-1", "replace"))
        target = escape_path(path) + (f"?{query}" if query else "")
    return Head(environ["REQUEST_METHOD"], target or "/", headers, has_joined_lines=True)


class Input(io.RawIOBase):
    """A request body: what was buffered, then up to `length` bytes of `read`. `on_data` sees those bytes."""

    def __init__(
        self,
        read: Callable[[int], bytes],
        length: int | None,
        on_data: Callable[[bytes, bool], object] | None = None,
    ) -> None:
        super().__init__()
        self._read = read
        self._on_data = on_data
        self._buffered = memoryview(b"")
        self._left = length
        self._error: Exception | None = None
        self.upload: Upload | None = None
        """It follows the reads after `fill`."""
        if length == 0 and on_data:
            on_data(b"", True)

    def fill(self, request: RequestBody) -> None:
        """Buffers what the request is compared by."""
        try:
            while wanted := request.wants_more():
                chunk = self._next(min(wanted, _READ_BYTES))
                request.receive(chunk, is_last=not chunk or self._left == 0)
                if not chunk and self._left and not request.refusal:
                    request.refusal = problems.REQUEST_UNREADABLE
        except TimeoutError as error:
            self._error = error
            request.stop_waiting()
        except Exception as error:
            # Each server has exceptions of its own for a body that breaks off.
            self._error = error
            request.refusal = problems.REQUEST_UNREADABLE
        self._buffered = memoryview(request.body)

    async def read_rest(self, timeout: float) -> None:
        """Reads the body for the digest of `upload`, in place of the application."""
        deadline = time.monotonic() + timeout
        # Each server has exceptions of its own for a body that breaks off.
        with contextlib.suppress(Exception):
            while self.upload and self._next_of(self.upload, _READ_BYTES) and time.monotonic() < deadline:
                pass

    def reader(self) -> io.BufferedReader[Input]:
        """Returns the stream that the application reads."""
        return io.BufferedReader(self, _READ_AHEAD_BYTES)

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any, /) -> int:
        if self._buffered:
            chunk, self._buffered = self._buffered[: len(buffer)], self._buffered[len(buffer) :]
        elif self._error:
            raise self._error
        elif self.upload and self._left != 0:
            chunk = self._next_of(self.upload, len(buffer))
        else:
            chunk = self._next(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def _next_of(self, upload: Upload, size: int) -> bytes:
        try:
            chunk = self._next(size)
        except BaseException:
            upload.is_broken = True
            raise
        if chunk:
            upload.is_broken = False
        elif size and self._left:
            # Some servers just end a body that is shorter than its length.
            upload.is_broken = True
        upload.receive(chunk, is_last=self._left == 0 or (self._left is None and size > 0 and not chunk))
        return chunk

    def _next(self, size: int) -> bytes:
        if self._left == 0:
            return b""
        chunk = self._read(size if self._left is None else min(size, self._left))
        if self._left is not None:
            self._left -= len(chunk)
        if self._on_data:
            self._on_data(chunk, self._left == 0 or (self._left is None and not chunk))
        return chunk


def watched(stream: Any, environ: Mapping[str, Any], head: Head, count: RequestCount) -> Any:
    """Returns what the application reads in place of `stream`. A body of unknown length is not compared."""
    if is_bodiless(head.headers, is_http1=environ.get("SERVER_PROTOCOL", "").startswith("HTTP/1")):
        count.receive(b"", is_last=True)
    length = content_length(head.headers)
    return _WatchedInput(stream, length, count) if length else stream


class _WatchedInput:
    """Shows `count` what is read from a stream. Unlike `Input`, it neither reads ahead nor ends the stream."""

    def __init__(self, stream: Any, length: int, count: RequestCount) -> None:
        self._stream = stream
        self._left = length
        self._count = count

    def __getattr__(self, name: str) -> Any:
        # Werkzeug looks for `readinto`, which not every server has.
        attribute = getattr(self._stream, name)
        return self._readinto if name == "readinto" else attribute

    def __iter__(self) -> Iterator[bytes]:
        return self

    def __next__(self) -> bytes:
        if line := self.readline():
            return line
        raise StopIteration

    def read(self, *args: Any, **kwargs: Any) -> bytes:
        return self._show(self._stream.read(*args, **kwargs))

    def readline(self, *args: Any, **kwargs: Any) -> bytes:
        return self._show(self._stream.readline(*args, **kwargs))

    def readlines(self, *args: Any, **kwargs: Any) -> list[bytes]:
        return [self._show(line) for line in self._stream.readlines(*args, **kwargs)]

    def _readinto(self, buffer: Any, /) -> int | None:
        size = self._stream.readinto(buffer)
        self._show(bytes(buffer[: size or 0]))
        return size

    def _show(self, chunk: bytes) -> bytes:
        self._left -= len(chunk)
        self._count.receive(chunk, is_last=self._left == 0)
        return chunk


def raising(error: Exception) -> Iterator[bytes]:
    """Returns a body that fails at its first byte. Outer middleware then closes it, as it would the application's."""
    yield from ()
    raise error


class Binding:
    """Shows the application its execution, in the thread and the context that it has without the middleware."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution
        self._step: Any = None

    def run[T](self, function: Callable[..., T], *args: Any) -> T:
        with bound(EXECUTION, self._execution), bound(STEP, self._step):
            try:
                return function(*args)
            finally:
                # A generator may yield within a step.
                self._step = STEP.get()


class ResponsePump:
    """Moves the chunks of a response through its recorder: `begin`, then `open`, then `body`.

    The iterator runs in the request's thread, which may own its database connection. It cannot be interrupted there, so
    its silence shows only when its next chunk arrives.
    """

    def __init__(self, recorder: Recorder, chunks: Iterator[bytes], binding: Binding) -> None:
        self._recorder = recorder
        self._chunks = chunks
        self._binding = binding
        self._error: Exception | None = None

    def begin(self) -> None:
        """Waits for the first byte. Until then the head may change, and an exception replaces it (PEP 3333)."""
        first = self.run(next, filter(None, self._chunks), b"")
        self._chunks = itertools.chain([first], self._chunks) if first else iter(())

    def open(self, status: int, headers: Headers, *, may_block: bool) -> Opening:
        """Buffers a response that its recorder holds back."""
        recorder = self._recorder
        opening = run_blocking(recorder.start(status, headers))
        while opening is None:
            asked_at = time.monotonic()
            try:
                chunk = self._next()
            except Exception as error:
                # The caller gets the partial body, as without the middleware.
                self._error, opening = error, run_blocking(recorder.end())
                continue
            silence, limit = time.monotonic() - asked_at, recorder.idle_timeout
            opening = run_blocking(recorder.write(chunk or b"", is_last=chunk is None))
            if opening is None and may_block and limit is not None and silence >= limit:
                opening = run_blocking(recorder.interrupt())
        return opening

    def body(self, opening: Opening) -> Iterator[bytes]:
        """Yields the bytes of the opening, and what follows them."""
        yield opening.response.body
        if opening.is_complete:
            return
        try:
            if self._error:
                raise self._error
            while (chunk := self._next()) is not None:
                run_blocking(self._recorder.write(chunk, is_last=False))
                yield chunk
        except GeneratorExit:
            raise
        except BaseException:
            run_blocking(self._recorder.close(is_caller_gone=False))
            raise
        run_blocking(self._recorder.write(b"", is_last=True))

    def run[T](self, function: Callable[..., T], *args: Any) -> T:
        """Runs code of the application after its response has begun."""
        try:
            return self._binding.run(function, *args)
        except Exception:
            self._recorder.note_exception()
            raise

    def _next(self) -> bytes | None:
        return self.run(next, self._chunks, None)
