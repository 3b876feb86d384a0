"""A node accepts the tokens that a real API server issues to service accounts."""

import secrets
from pathlib import Path

import pytest

from support.control_plane import ControlPlane
from support.processes import Process, Processes, run
from support.waiting import wait_until
from support.web import call, free_port

pytestmark = pytest.mark.soak

ACCOUNTS = "/api/v1/namespaces/shop/serviceaccounts"


def test_a_service_account_has_its_role_also_without_the_api_server(
    holdfast: Path, processes: Processes, tmp_path: Path
) -> None:
    plane = ControlPlane("1.34.3", processes, tmp_path)
    plane.api("POST", "/api/v1/namespaces", {"metadata": {"name": "shop"}})
    for name in ["store", "cart", "other"]:
        plane.api("POST", ACCOUNTS, {"metadata": {"name": name}})

    def token(account: str, *audiences: str) -> str:
        return plane.api("POST", f"{ACCOUNTS}/{account}/token", {"spec": {"audiences": audiences}})["status"]["token"]

    (tmp_path / "token").write_text(token("store"))
    files = f'ca_file = "{plane.certificate}"\ntoken_file = "{tmp_path}/token"'
    (tmp_path / "issuers.toml").write_text(f'[k8s]\nurl = "{plane.url}"\naudience = "holdfast"\n{files}')
    api, health = (f"127.0.0.1:{free_port()}" for _ in range(2))

    run([holdfast, "init", "--data-dir", tmp_path / "data"])

    def start() -> Process:
        flags = "--region=eu --partitions=1 --tenants=any --data-dir=data --auth=require --issuers-file=issuers.toml"
        command = [holdfast, "server", f"--listen={api}", f"--health-listen={health}", *flags.split()]
        node = processes.start("node", command, cwd=tmp_path)
        wait_until("the node", lambda: call("GET", f"http://{health}/readyz").status == 200)
        return node

    def reserve(jwt: str, tenant: str = "acme") -> str:
        body = {"tenant": tenant, "key": secrets.token_hex(), "fingerprint": "aa"}
        response = call("POST", f"http://{api}/v1/reserve", body, {"Authorization": f"Bearer {jwt}"})
        return response.json()["outcome" if response.status == 200 else "detail"]

    def admin(words: str) -> None:
        run([holdfast, "ctl", "--address=unix:data/admin.sock", *words.split()], cwd=tmp_path)

    node, cart = start(), token("cart", "holdfast")
    admin("token bind cart --issuer k8s --subject system:serviceaccount:shop:cart --role service --tenant acme")
    assert reserve(cart) == "granted"
    assert "not valid for this tenant" in reserve(cart, "globex")
    assert "another audience" in reserve(token("cart"))
    assert "neither the subject" in reserve(token("other", "holdfast"))

    plane.api_server.kill()
    node.kill()
    start()
    assert reserve(cart) == "granted"
    admin("token revoke cart")
    assert "neither the subject" in reserve(cart)
