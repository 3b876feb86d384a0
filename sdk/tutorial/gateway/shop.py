"""The shop of docs/guides/tutorial.md behind the gateway. It has no SDK, and charges for every request that it gets."""

import json
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from json_calls import BANK, call


class Shop(BaseHTTPRequestHandler):
    """Serves `POST /charges`."""

    def do_POST(self) -> None:
        order = json.loads(self.rfile.read(int(self.headers["content-length"])))
        key, token = json.loads(self.headers["holdfast-key"]), self.headers["holdfast-fencing-token"]
        # A failure ends the connection, and the gateway holds the key.
        charged = call(f"{BANK}/charges", {"reference": key, "token": token, "cents": order["cents"]})
        self.send_response_only(201)
        self.send_header("content-type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps(charged, separators=(",", ":")).encode())


server = ThreadingHTTPServer(("127.0.0.1", 8081), Shop)
print("the shop listens on 127.0.0.1:8081", flush=True)
server.serve_forever()
