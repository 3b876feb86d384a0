"""The id of a caller. An uncertain one names nobody: two callers with one id would get each other's responses."""

import json
import uuid
from collections.abc import Mapping
from typing import Any, cast

# With the last ones, a user who acts for two accounts is two callers.
_CLAIMS = ("iss", "sub", "tid", "org", "org_id", "tenant", "tenant_id", "account", "account_id", "act")


def of_value(value: object) -> str | None:
    """Returns the id that a text, a number or a UUID is. The text of any other object may be the same for all users."""
    return (str(value) or None) if isinstance(value, str | int | uuid.UUID) and not isinstance(value, bool) else None


def of_option(value: object) -> str | None:
    """Returns the id that the function in the option `caller` has returned. Raises `TypeError` for any other object."""
    found = of_value(value)
    if found is None and value not in (None, ""):
        raise TypeError(f"caller returned {type(value).__name__}: return the id as a string, or None")
    return found


def of_claims(value: object) -> str | None:
    """Returns the id in the claims of a JWT, if they have a subject."""
    claims = cast(Mapping[str, object], value if isinstance(value, Mapping) else {})
    if of_value(claims.get("sub")) is None:
        return None
    present = {name: claims[name] for name in _CLAIMS if claims.get(name) is not None}
    return json.dumps(present, separators=(",", ":"), sort_keys=True, default=str)


def of_user(user: Any, attribute: str) -> str | None:
    """Returns the id of a framework's user, if the framework has authenticated it."""
    try:
        return of_value(getattr(user, attribute, None)) if getattr(user, "is_authenticated", None) is True else None
    except NotImplementedError:
        # The base class of Starlette's users raises it for what a subclass has left out.
        return None
