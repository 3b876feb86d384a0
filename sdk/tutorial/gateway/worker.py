"""The worker of docs/guides/tutorial.md without an SDK: asks the bank about each held charge, and resolves its key."""

import json
from base64 import b64encode
from http.client import HTTPException
from typing import Any
from urllib.parse import urlencode

from json_calls import BANK, STORE, call


def ask_bank(key: str, token: str) -> object:
    """Returns the bank's answer, or `None` if there is none."""
    try:
        return call(f"{BANK}/inquiries", {"reference": key, "token": token})
    except OSError, HTTPException, ValueError:
        return None


def envelope_of(charge: str) -> object:
    """Returns the response that the shop would have sent."""
    body = b64encode(json.dumps({"charge": charge}, separators=(",", ":")).encode()).decode()
    return {"status": 201, "headers": [["content-type", "application/json"]], "body_base64": body}


def resolve(key: str, claim: dict[str, Any]) -> str:
    """Records what the bank knows."""
    grant = {"tenant": "shop", "key": key, "token": claim["token"]}
    match ask_bank(key, claim["fencing_token"]):
        case {"state": "charged", "charge": str(charge)}:
            call(f"{STORE}/complete", grant | {"envelope": envelope_of(charge)})
            return "charged"
        case {"state": "cancelled"}:
            call(f"{STORE}/release", grant)
            verdict = {"verdict": "not_executed", "actor": "bank-check", "reason": "cancelled"}
            answer = call(f"{STORE}/resolve", {"tenant": "shop", "key": key, "fencing": claim["fencing"]} | verdict)
            return "not charged" if answer["outcome"] == "resolved" else "taken over"
        case _:
            call(f"{STORE}/release", grant)
            return "unknown, stays held"


held = {"state": "outcome_unknown", "endpoint": "POST /charges"}
while True:
    page = call(f"{STORE}/keys/shop?{urlencode(held)}")
    for key in (summary["key"] for summary in page["keys"]):
        claim = call(f"{STORE}/claim", {"tenant": "shop", "key": key, "worker": "bank-check"})
        if claim["outcome"] == "claimed":
            print(f"{key}: {resolve(key, claim)}")
    if "next" not in page:
        break
    held["after"] = page["next"]
