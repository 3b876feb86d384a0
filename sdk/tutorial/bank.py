"""The bank of docs/guides/tutorial.md. It books every charge that it gets, so a repeated one shows in its list.

POST /charges      {"reference", "token", "cents"}: 201 with the charge, or 409 if an inquiry has cancelled it
POST /inquiries    {"reference", "token"}: the state `charged`, `pending` or `cancelled`
GET  /charges      a line for each charge
POST /stall/after  the next charge is booked, and gets no answer until POST /resume
POST /stall/before the next charge gets no answer either, and is lost at POST /resume
"""

import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any


class Bank:
    """Its books. The caller of each method has the lock `changed`."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        self.charges: list[dict[str, Any]] = []
        self.next_stall: str | None = None
        self.stalled: set[str] = set()
        self.cancelled_up_to: dict[str, list[int]] = {}

    def charge(self, reference: str, token: list[int], cents: int) -> tuple[int, object]:
        """Returns the status and the body of the answer."""
        if token <= self.cancelled_up_to.get(reference, []):
            return 409, {"error": "an inquiry has cancelled this charge"}
        stall, self.next_stall = self.next_stall, None
        charge = f"ch_{len(self.charges) + 1}"
        if stall != "before":
            self.charges.append({"charge": charge, "reference": reference, "cents": cents})
        if stall:
            self.stalled.add(reference)
            print(f"the bank stalls on {reference}", flush=True)
            self.changed.wait_for(lambda: reference not in self.stalled)
            return 504, {"error": "the charge has stalled"}
        return 201, {"charge": charge}

    def inquire(self, reference: str, token: list[int]) -> object:
        """`cancelled` is final: a charge with this token or a lower one may still be on its way, and is refused."""
        if reference in self.stalled:
            return {"state": "pending"}
        for charge in self.charges:
            if charge["reference"] == reference:
                return {"state": "charged", "charge": charge["charge"]}
        self.cancelled_up_to[reference] = max(token, self.cancelled_up_to.get(reference, []))
        return {"state": "cancelled"}

    def answer(self, path: str, body: dict[str, Any]) -> tuple[int, object]:
        """Answers a POST."""
        token = [int(part) for part in body.get("token", "0.0").split(".")]
        match path.split("/")[1:]:
            case ["charges"]:
                return self.charge(body["reference"], token, body["cents"])
            case ["inquiries"]:
                return 200, self.inquire(body["reference"], token)
            case ["stall", "before" | "after" as when]:
                self.next_stall = when
            case ["resume"]:
                self.stalled.clear()
                self.changed.notify_all()
            case _:
                return 404, {"error": "the first lines of bank.py list the paths"}
        return 204, None


class Handler(BaseHTTPRequestHandler):
    """Serves the bank."""

    bank = Bank()

    def do_GET(self) -> None:
        with self.bank.changed:
            lines = ["{charge} {reference} {cents}\n".format_map(charge) for charge in self.bank.charges]
        self.respond(200, "text/plain", "".join(lines))

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("content-length", 0))) or "{}")
        with self.bank.changed:
            status, answer = self.bank.answer(self.path, body)
        self.respond(status, "application/json", json.dumps(answer, separators=(",", ":")) if answer else "")

    def respond(self, status: int, content_type: str, body: str) -> None:
        """The shop that waits for it may have been killed."""
        try:
            self.send_response(status)
            self.send_header("content-type", content_type)
            self.send_header("content-length", str(len(body.encode())))
            self.end_headers()
            self.wfile.write(body.encode())
        except ConnectionError:
            pass

    def log_message(self, format: str, *args: object) -> None:
        """Keeps the terminal of the tutorial free."""


if __name__ == "__main__":
    server = ThreadingHTTPServer(("127.0.0.1", 8082), Handler)
    print("the bank listens on 127.0.0.1:8082", flush=True)
    server.serve_forever()
