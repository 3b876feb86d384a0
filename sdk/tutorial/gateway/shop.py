"""The shop of docs/guides/tutorial.md behind the gateway. It has no SDK, and charges for every request that it gets."""

import json
import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.request import ProxyHandler, Request, build_opener

from standardwebhooks import Webhook

webhook = Webhook(os.environ["CHECK_SECRET"])


def call_bank(path: str, body: object) -> Any:
    """Posts JSON once, and returns the JSON of a success. After an error nobody knows what the bank has done."""
    request = Request(f"http://127.0.0.1:8082{path}", json.dumps(body).encode(), {"content-type": "application/json"})
    with build_opener(ProxyHandler({})).open(request, timeout=60) as response:
        return json.load(response)


def charge(body: bytes, headers: dict[str, str]) -> tuple[int, object]:
    """A failure ends the connection, and the gateway holds the key."""
    key, token = json.loads(headers["holdfast-key"]), headers["holdfast-fencing-token"]
    return 201, call_bank("/charges", {"reference": key, "token": token, "cents": json.loads(body)["cents"]})


def check(body: bytes, headers: dict[str, str]) -> tuple[int, object]:
    """Tells the store whether a held key has charged."""
    question = webhook.verify(body, headers)
    match call_bank("/inquiries", {"reference": question["key"], "token": question["fencing_token"]}):
        case {"state": "charged", "charge": charge}:
            return 200, {"verdict": "executed", "response": {"status": 201, "body": {"charge": charge}}}
        case {"state": "cancelled"}:
            return 200, {"verdict": "not_executed"}
        case _:
            return 503, {}


class Shop(BaseHTTPRequestHandler):
    """Serves both functions."""

    def do_POST(self) -> None:
        handler = {"/charges": charge, "/check": check}[self.path]
        body = self.rfile.read(int(self.headers["content-length"]))
        status, answer = handler(body, {name.lower(): value for name, value in self.headers.items()})
        self.send_response_only(status)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(answer, separators=(",", ":")).encode())


server = ThreadingHTTPServer(("127.0.0.1", 8081), Shop)
print("the shop listens on 127.0.0.1:8081", flush=True)
server.serve_forever()
