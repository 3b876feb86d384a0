"""Exceptions of the clients, and those that steps and effects raise."""

from .model import InProgress, NotGranted, OutcomeUnknown, ReplayUnavailable

__all__ = ["GrantExpiredError", "HoldfastError", "NotExecutedError", "NotNow", "Refused", "StoreError"]

HELD_ADVICE = (
    "The work may have happened, so its key is held until it is resolved (holdfast ctl key resolve). "
    "To let such work run again: if an attempt did nothing, say so with NotNow or release_for=; "
    "if the work is safe to repeat, pass repeatable=True"
)


class HoldfastError(Exception):
    """The base of `StoreError`, `GrantExpiredError` and `NotExecutedError`."""


class StoreError(HoldfastError):
    """A call has no outcome, after all permitted resends.

    Attributes:
        code: The stable code of a node, or of the client, such as `unreachable`.
        message: What failed, and what to do.
        definite: Nothing was done, and nothing will be. If false, keep the key and retry with it.
        retry_after: Seconds after which a retry may succeed; `None` if it cannot.
    """

    def __init__(self, code: str, message: str, definite: bool, retry_after: float | None = None) -> None:
        super().__init__(code, message, definite, retry_after)
        self.code = code
        self.message = message
        self.definite = definite
        self.retry_after = retry_after

    @property
    def is_access_denied(self) -> bool:
        """The store works, and only other credentials help."""
        return self.code in ("unauthenticated", "forbidden")

    def __str__(self) -> str:
        return f"{self.code}: {self.message}"


class GrantExpiredError(HoldfastError):
    """The start deadline of a grant has passed. Nothing may be executed under it."""

    def __str__(self) -> str:
        return "the start deadline of the grant has passed: reserve the key again"


class NotExecutedError(HoldfastError):
    """`Client.run` neither executed its effect nor found a stored response. `outcome` is the reason."""

    def __init__(self, outcome: NotGranted | ReplayUnavailable) -> None:
        super().__init__(outcome)
        self.outcome = outcome

    def __str__(self) -> str:
        text = f"the effect was not executed by this call: {self.outcome}"
        if isinstance(self.outcome, InProgress):
            return f"{text}: retry later, or set wait= to the seconds that a call may wait for the running attempt"
        return f"{text}. {HELD_ADVICE}" if isinstance(self.outcome, OutcomeUnknown) else text


class NotNow(Exception):
    """Raise it if a step or an effect cannot be completed now. The key is released, and a retry goes on there.

    It releases one key. An enclosing job may have executed something, so its key lapses.
    """

    def __init__(self, retry_after: float = 1.0) -> None:
        super().__init__(retry_after)
        self.retry_after = retry_after


class Refused(Exception):
    """Raise it if a saga cannot succeed. Its completed steps are undone, and every retry gets `detail` and `status`.

    A status outside 400 to 599 becomes 422.
    """

    def __init__(self, detail: str, status: int = 422) -> None:
        super().__init__(detail, status)
        self.detail = detail
        self.status = status if 400 <= status <= 599 else 422
