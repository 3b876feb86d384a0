"""Which call of `transact` has the one receipt of an execution.

A call that passes the execution owns it. Until there is one, a function in a thread pool may borrow it.
"""

import contextlib
import threading
from collections.abc import Generator

from ..execution import Execution, Submission

# The origin of a receipt is never compared, so it can carry the mark. For the upserts, see LOCK and WRITE.
MARK_BORROWED = """INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5, $6)
  ON CONFLICT (tenant, key, fingerprint) DO UPDATE SET origin = r.origin || ' borrowed' RETURNING 1"""

# Turns a borrowed receipt into a fence with the same token.
RECLAIM = """INSERT INTO holdfast_receipts AS r (tenant, key, fingerprint, origin, epoch, sequence)
  VALUES ($1, $2, $3, $4, $5, $6) ON CONFLICT (tenant, key, fingerprint) DO UPDATE
  SET origin = left(r.origin, -9), status = NULL, headers = NULL, body = NULL
  WHERE right(r.origin, 9) = ' borrowed' RETURNING 1"""


class Ownership:
    """What the calls of one execution know of each other.

    Attributes:
        is_claimed: A call has passed the execution.
        borrower: The function whose call has returned the receipt without that.
        responses: How many calls that passed the execution have returned.
        written_by: The id of the last subtransaction that has written the receipt through an ORM.
    """

    def __init__(self) -> None:
        self.is_claimed = False
        self.borrower: Submission | None = None
        self.responses = 0
        self.written_by: int | None = None
        self._loan = threading.Lock()

    @staticmethod
    def of(execution: Execution) -> Ownership:
        return vars(execution).setdefault("_receipt_ownership", Ownership())

    def try_claim(self, timeout: float = 0) -> bool:
        """Prevents further loans. Returns false if the call of a borrower still runs after so many seconds."""
        self.is_claimed = True
        if is_free := self._loan.acquire(timeout=timeout):
            self._loan.release()
        return is_free

    @contextlib.contextmanager
    def loan(self, submission: Submission) -> Generator[bool]:
        """Yields whether this function may use the receipt. After an exception the application may submit another."""
        is_free = self._loan.acquire(blocking=False)
        try:
            is_lent = is_free and not self.is_claimed and self.borrower in (None, submission)
            yield is_lent
            if is_lent:
                self.borrower = submission
        finally:
            if is_free:
                self._loan.release()
