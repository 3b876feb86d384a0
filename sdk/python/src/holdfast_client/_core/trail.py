"""What the gate needs to know of a failed Reserve. The error cannot carry it: applications get and copy errors."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from ..errors import StoreError
from . import wire


@dataclass(eq=False, slots=True)
class Trail:
    body: Mapping[str, Any] = field(default_factory=dict[str, Any], repr=False)
    began_at: float = 0.0
    failing_since: float = 0.0
    """A node that is heard after this time shows that the store is not gone."""

    def begin(self, body: Mapping[str, Any], now: float, late_after: float) -> None:
        self.body, self.began_at, self.failing_since = body, now, now + late_after

    def record_failure(self, error: StoreError, now: float) -> None:
        # A node's own failure is heard just before `now`, and has to count.
        self.failing_since = self.began_at if wire.is_from_node(error) else min(self.failing_since, now)
