"""The worker of docs/guides/tutorial.md: asks the bank about each held charge, and resolves its key."""

import httpx

from holdfast_client import Client, Envelope, Grant


def ask_bank(claim: Grant) -> object:
    """Returns the bank's answer, or `None` if there is none."""
    inquiry = {"reference": claim.key, "token": str(claim.fencing)}
    try:
        return httpx.post("http://127.0.0.1:8082/inquiries", json=inquiry, trust_env=False).raise_for_status().json()
    except httpx.HTTPError, ValueError:
        return None


def resolve(client: Client, claim: Grant) -> str:
    """Records what the bank knows."""
    match ask_bank(claim):
        case {"state": "charged", "charge": str(charge)}:
            claim.complete(Envelope.json(201, {"charge": charge}))
            return "charged"
        case {"state": "cancelled"}:
            return "not charged" if client.resolve_not_executed(claim, "bank-check", "cancelled") else "taken over"
        case _:
            claim.release()
            return "unknown, stays held"


with Client("127.0.0.1:7400", tenant="shop") as client:
    for held in client.list_keys(state="outcome_unknown", endpoint="POST /charges"):
        if isinstance(claim := client.claim(held.key, "bank-check"), Grant):
            print(f"{held.key}: {resolve(client, claim)}")  # noqa: T201
