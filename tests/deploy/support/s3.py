"""An S3 server on loopback."""

import json
from dataclasses import dataclass
from pathlib import Path

from support import REPOSITORY
from support.processes import Processes, run
from support.waiting import wait_until
from support.web import call, free_port

_DIRECTORY_MODE = 1 << 31


@dataclass(frozen=True)
class S3:
    """SeaweedFS with the bucket `backups`. Tests look at it through its filer, which shares no code with Holdfast."""

    port: int
    files: str

    def environment(self, port: int | None = None) -> dict[str, str]:
        """With explicit credentials, the client asks no metadata service."""
        return {
            "AWS_ENDPOINT": f"http://127.0.0.1:{port or self.port}",
            "AWS_ALLOW_HTTP": "true",
            "AWS_ACCESS_KEY_ID": "tester",
            "AWS_SECRET_ACCESS_KEY": "test-secret",
            "NO_PROXY": "127.0.0.1",
        }

    def objects(self, folder: str) -> dict[str, int]:
        """The names and sizes of all objects under a folder."""
        listed = call("GET", f"{self.files}/{folder}/?limit=100000", headers={"Accept": "application/json"})
        found: dict[str, int] = {}
        for entry in (listed.status == 200 and listed.json()["Entries"]) or ():
            name = entry["FullPath"].removeprefix("/buckets/backups/")
            found |= self.objects(name) if entry["Mode"] & _DIRECTORY_MODE else {name: entry["FileSize"]}
        return found

    def call(self, method: str, name: str, body: bytes | None = None) -> bytes:
        response = call(method, f"{self.files}/{name}", body)
        assert response.status < 300, response.text
        return response.body


def install_s3() -> str:
    """Returns the path of the server's program. Only the first call needs a network."""
    return run([REPOSITORY / "scripts/prebuilt", "weed"], seconds=600).stdout.strip()


def start_s3(processes: Processes, folder: Path) -> S3:
    keys = [{"accessKey": "tester", "secretKey": "test-secret"}]
    identity = {"name": "tester", "credentials": keys, "actions": ["Read", "Write", "List"]}
    (folder / "s3.json").write_text(json.dumps({"identities": [identity]}))
    parts = ["master", "volume", "filer", "s3"]
    ports = {f"{part}.{port}": free_port() for part in parts for port in ["port", "port.grpc"]}
    flags = ["-ip=127.0.0.1", "-master.telemetry=false", "-master.peers=none", "-volume.max=32", "-dir=."]
    flags += ["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0", *(f"-{name}={port}" for name, port in ports.items())]
    processes.start("s3", [install_s3(), "server", *flags], cwd=folder)
    s3 = S3(ports["s3.port"], f"http://127.0.0.1:{ports['filer.port']}/buckets/backups")
    wait_until("a bucket", lambda: call("PUT", f"{s3.files}/first", b"object").status < 300)
    wait_until("the S3 server", lambda: call("GET", f"http://127.0.0.1:{s3.port}/backups").status == 403)
    return s3
