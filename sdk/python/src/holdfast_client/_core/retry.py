"""Backoff and retry budget, for calls of the store and of other services."""

import random
from dataclasses import dataclass

# Forked workers would share the state of the default generator, and so retry together.
RANDOM = random.SystemRandom()


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """When a failed call is sent again.

    Attributes:
        attempts: Sends of one call, the first included.
        backoff: The longest pause before the first resend, in seconds. It doubles with each further one.
        max_backoff: The longest pause before any resend.
        budget_share: Resends that each call earns for all calls together.
        budget_per_second: Resends that each second earns.
    """

    attempts: int = 4
    backoff: float = 0.1
    max_backoff: float = 5.0
    budget_share: float = 0.2
    budget_per_second: float = 10.0

    def __post_init__(self) -> None:
        if self.attempts < 1 or min(self.backoff, self.max_backoff, self.budget_share, self.budget_per_second) < 0:
            raise ValueError(f"{self} is invalid: attempts must be at least 1, and no value negative")

    def pause(self, resends: int) -> float:
        """Returns a random pause (full jitter) before a resend that follows `resends` earlier ones."""
        return RANDOM.random() * min(self.backoff * 2.0 ** min(resends, 64), self.max_backoff)


class RetryBudget:
    """A token bucket that keeps clients from multiplying the load of a service in trouble. Its owner locks it."""

    def __init__(self, policy: RetryPolicy, now: float) -> None:
        self._policy = policy
        self.is_off = policy.budget_share == 0 and policy.budget_per_second == 0
        self._capacity = 0.0 if self.is_off else max(policy.budget_per_second * 10, 10.0)
        self._tokens = self._capacity
        self._filled = now

    def record_call(self) -> None:
        self._tokens = min(self._tokens + self._policy.budget_share, self._capacity)

    def available(self, now: float) -> float:
        return min(self._tokens + max(now - self._filled, 0.0) * self._policy.budget_per_second, self._capacity)

    def try_resend(self, now: float) -> bool:
        self._tokens, self._filled = self.available(now), now
        # Tolerates rounding: five times 0.2 allow one resend.
        if self._tokens <= 0.999_999:
            return False
        self._tokens = max(self._tokens - 1, 0.0)
        return True
