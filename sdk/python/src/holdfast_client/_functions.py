"""A call of a function as a job: key and fingerprint from its arguments, and its result as a response."""

import annotationlib
import contextlib
import functools
import hashlib
import inspect
import itertools
import json
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import CodeType
from typing import Any, TypedDict, cast

from . import _typed_digest, _typed_json
from ._core import jobs
from ._core.named_errors import ErrorClasses, NamedErrors, excluded
from ._core.runtime import log
from ._http.envelopes import header
from ._http.key_advice import CHANGES_KEYS
from .errors import NotExecutedError
from .keys import KeyPart, key_from_parts
from .model import Digest, Envelope, ReplayUnavailable

type KeyFunction = Callable[..., KeyPart | tuple[KeyPart, ...]]

# The ways to write one call that are compared after a mismatch: all of them for up to ten defaults.
_MAX_SPELLINGS = 1024
_DURATIONS = {
    "lease": int | float | None,
    "retention": int | float | None,
    "wait": int | float,
    "work_limit": int | float,
}
_NEW_PAYLOAD = "With another payload, retries of earlier calls get a mismatch"
# Names may be made at run time. Those beyond this number are not checked.
_MAX_CHECKED_NAMES = 4096

_definitions: dict[tuple[object, str], _Definition] = {}
"""The function of each name, by its store and tenant."""


class RunOptions(TypedDict, total=False):
    """The keyword arguments of `Client.run`."""

    tenant: str | None
    endpoint: str
    lease: float | None
    wait: float
    retention: float | None
    work_limit: float
    repeatable: bool
    release_for: ErrorClasses
    lapse_for: ErrorClasses


def check_options(key: object, payload: object, options: RunOptions) -> None:
    if not callable(key) or not (payload is None or callable(payload)):
        raise TypeError('key and payload are functions of the arguments: write key=lambda order: order["id"]')
    if unknown := options.keys() - RunOptions.__optional_keys__:
        raise TypeError(f"unknown options {sorted(unknown)}: known are {sorted(RunOptions.__optional_keys__)}")
    # A queue would fail each of its messages for such an option, and delete them.
    for name, value in options.items():
        if name in _DURATIONS and not isinstance(value, _DURATIONS[name]):
            raise TypeError(f"{name} is a {type(value).__name__}: pass a number of seconds")
    NamedErrors(options.get("release_for", ()), options.get("lapse_for", ()))


def check_name(owner: object, name: str, function: Callable[..., object]) -> None:
    """Raises `ValueError` if another function has the name. `owner` stands for the store and the tenant."""
    if (owner, name) not in _definitions and len(_definitions) >= _MAX_CHECKED_NAMES:
        return
    new = _Definition.of(function)
    first = _definitions.setdefault((owner, name), new)
    if not new.may_replace(first):
        raise ValueError(
            f"{first} and {new} both have the name {name!r}, so only one of them would run for a key: "
            f"rename one, or let one call the other if they have the same effect. A new name {CHANGES_KEYS}"
        )
    _definitions[owner, name] = new


@dataclass(frozen=True, slots=True, eq=False)
class _Definition:
    """Where a function is defined. `namespace` and `spec` tell one run of its module from the next."""

    qualname: str
    code: CodeType | None
    namespace: object
    spec: object

    @classmethod
    def of(cls, function: Any) -> _Definition:
        function = inspect.unwrap(function)
        if isinstance(function, functools.partial):
            return cls.of(cast(Any, function).func)
        namespace: Any = getattr(function, "__globals__", None)
        qualname = getattr(function, "__qualname__", type(function).__qualname__)
        return cls(qualname, getattr(function, "__code__", None), namespace, namespace and namespace.get("__spec__"))

    def may_replace(self, first: _Definition) -> bool:
        """Whether this is a closure that is decorated again, or the function after its code was loaded again."""
        if not (self.code and first.code):
            return self.qualname == first.qualname
        is_same_file = self.code.co_filename == first.code.co_filename
        is_same_run = self.namespace is first.namespace and self.spec is first.spec
        if is_same_file and not self.code.co_filename.startswith("<"):
            return self.code == first.code or not is_same_run
        # The cells of a notebook, and the inputs of a prompt, have one namespace.
        return self.qualname == first.qualname and (is_same_file or is_same_run)

    def __str__(self) -> str:
        return f"{self.qualname} at {self.code.co_filename}:{self.code.co_firstlineno}" if self.code else self.qualname


class KeyedFunction:
    """`dumps` writes arguments as JSON."""

    def __init__(
        self,
        name: str,
        function: Callable[..., object],
        key: KeyFunction,
        payload: Callable[..., object] | None,
        dumps: Callable[[object], str] = json.dumps,
    ) -> None:
        if not name:
            raise ValueError("the name is empty: pass one for the kind of operation, such as charge")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError(f"{name} is a generator, which works after its call has returned: return a list")
        self._name = name
        self._signature = _signature(function)
        parameters = self._signature.parameters.values()
        self._defaults = {each.name: each.default for each in parameters if each.default is not each.empty}
        self._key = key
        self._payload = payload
        self._dumps = dumps

    def identify(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> tuple[str, Digest]:
        call = self._signature.bind(*args, **kwargs)
        # Without the defaults, so that a new parameter does not turn retries into other requests.
        passed = {name: value for name, value in call.arguments.items() if name not in ("self", "cls")}
        call.apply_defaults()
        # Only the first parameter is the receiver of a method.
        namesakes = {name: value for name, value in list(call.arguments.items())[1:] if name in ("self", "cls")}
        parts = self._key(*call.args, **call.kwargs)
        key = key_from_parts(self._name, *(parts if isinstance(parts, tuple) else [parts]))
        compared = self._payload(*call.args, **call.kwargs) if self._payload else passed
        try:
            digest = self._digest(compared)
            omitted = [*_repeated_fields(compared)]
            if not self._payload:
                omitted += [*namesakes.items(), *_typed_digest.hidden_attributes(passed)]
            omitted_digest = self._digest(omitted).hex() if omitted else None
        except (TypeError, ValueError) as error:
            problem = "has arguments that are not JSON: pass payload=, which returns what to compare"
            raise TypeError(f"{self._name} {problem} ({error}). {_NEW_PAYLOAD}") from error
        is_equivalent = functools.partial(self._is_equivalent, passed) if self._defaults and not self._payload else None
        return key, jobs.CallDigest(digest, omitted_digest, is_equivalent)

    def _is_equivalent(self, passed: dict[str, object], digest: bytes) -> bool:
        # Plain JSON comes first, so that defaults of other types do not use up its limit of spellings.
        return any(self._has_spelling(passed, digest, digest_of) for digest_of in (self._plain_digest, self._digest))

    def _has_spelling(self, passed: dict[str, object], digest: bytes, digest_of: Callable[[object], bytes]) -> bool:
        optional: dict[str, object] = {}
        for name, default in self._defaults.items():
            # No call has passed a default that has no digest. Reading one, such as a secret, can raise anything.
            with contextlib.suppress(Exception):
                if digest_of(passed.get(name, default)) == digest_of(default):
                    optional[name] = default
        required = {name: value for name, value in passed.items() if name not in optional}
        # Most calls pass almost none of the defaults, or almost all.
        sizes = sorted(range(len(optional) + 1), key=lambda size: min(size, len(optional) - size))
        choices = (dict(chosen) for size in sizes for chosen in itertools.combinations(optional.items(), size))
        return any(self._digest(required | chosen) == digest for chosen in itertools.islice(choices, _MAX_SPELLINGS))

    def _digest(self, value: object) -> bytes:
        """What JSON can hold has the same digest in all releases. Another one would turn retries into mismatches."""
        try:
            return self._plain_digest(value)
        except TypeError:
            return _typed_digest.digest(value)

    def _plain_digest(self, value: object) -> bytes:
        return hashlib.sha256(json.dumps(json.loads(self._dumps(value)), sort_keys=True).encode()).digest()


class CallResult:
    """The result of one call, on its way through the store. `codec` has `dumps` and `loads` for JSON."""

    def __init__(self, name: str, codec: Any = json) -> None:
        self._name = name
        self._codec = codec
        self._unstored: object = None

    def envelope(self, result: object) -> Envelope:
        """The function has had its effect, so a result of any type completes the key."""
        self._refuse_pending(result)
        for codec, content_type in ((self._codec, "application/json"), (_typed_json, _typed_json.CONTENT_TYPE)):
            with contextlib.suppress(Exception):
                return Envelope(200, codec.dumps(result).encode(), [("content-type", content_type)])
        for member in _members(result):
            self._refuse_pending(member)
        log.error("a result cannot be stored, so retries get none: name=%r type=%s", self._name, type(result).__name__)
        self._unstored = result
        return jobs.UNAVAILABLE

    def value(self, envelope: Envelope) -> Any:
        if envelope is jobs.UNAVAILABLE:
            return self._unstored
        is_typed = header(envelope.headers, "content-type") == _typed_json.CONTENT_TYPE
        try:
            # A verdict may have given the key no body, or any text.
            return (_typed_json if is_typed else self._codec).loads(envelope.body) if envelope.body else None
        except Exception as error:
            raise NotExecutedError(ReplayUnavailable(envelope.status)) from error

    def _refuse_pending(self, result: object) -> None:
        if jobs.is_pending(result):
            problem = f"{self._name} returned a {type(result).__name__} that has not finished: return its result"
            # The work may be running, even if `release_for` names `TypeError`.
            raise excluded(TypeError(problem))


def _members(result: object) -> Iterator[object]:
    """Yields all that nested collections contain. Each is read once, because they may refer to each other."""
    unread: list[Any] = [result]
    seen: dict[int, object] = {}
    while unread:
        value = unread.pop()
        kind = value.__class__
        yield value
        if issubclass(kind, dict | list | tuple | set | frozenset) and id(value) not in seen:
            seen[id(value)] = value
            unread.extend(value.values() if issubclass(kind, dict) else value)


def _signature(function: Callable[..., object]) -> inspect.Signature:
    # By default this would evaluate the annotations, whose names may be imported only under `TYPE_CHECKING`.
    return inspect.signature(function, annotation_format=annotationlib.Format.STRING)


def _repeated_fields(value: object) -> Iterator[object]:
    """Yields the fields with several values in the forms of Django and Werkzeug, of which JSON has one value."""
    members: Any = value
    if isinstance(value, dict):
        for name in sorted(members, key=str):
            if not hasattr(members.__class__, "getlist"):
                yield from _repeated_fields(members[name])
            elif len(members.getlist(name)) > 1:
                yield name, members.getlist(name)
    elif isinstance(value, list | tuple):
        for member in members:
            yield from _repeated_fields(member)
