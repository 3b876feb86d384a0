"""TLS and access tokens, against a store that requires both."""

import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
import support
from support import REQUEST, eventually, granted, new_name

from holdfast_client import AccessToken, Client, Envelope, RetryPolicy, StoreError, Tls

MakeClient = Callable[..., Client]
UNKNOWN_TOKEN = "hfat_" + "A" * 43
ONCE = RetryPolicy(attempts=1)


@dataclass
class Secured:
    address: str
    data: Path
    token: str

    def tls(self, server_name: str | None = None) -> Tls:
        files = (self.data / "tls/client.pem", self.data / "tls/client.key")
        return Tls(ca_file=self.data / "tls/ca.pem", certificate_files=files, server_name=server_name)


@pytest.fixture(scope="module")
def secured(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Secured]:
    folder = tmp_path_factory.mktemp("secured")
    with support.dev(folder, "--tls", "--auth") as address:
        ctl = [os.environ["HOLDFAST_BIN"], "ctl", "--address", "unix:data/admin.sock", "token", "create", "shop"]
        token = subprocess.check_output([*ctl, "--role", "service", "--tenant", "shop", "--expires", "1d"], cwd=folder)
        yield Secured(address, folder / "data", token.decode())


def failure(client: Client) -> StoreError | None:
    try:
        granted(client.reserve(new_name(), REQUEST)).complete(Envelope(204))
    except StoreError as error:
        return error
    return None


def test_refused_handshakes_and_credentials_are_definite(make_client: MakeClient, secured: Secured) -> None:
    def code(tls: Tls, token: str | None = secured.token, tenant: str = "shop") -> str | None:
        error = failure(make_client(secured.address, tls=tls, token=token, tenant=tenant, retry=ONCE))
        assert error is None or (error.definite and secured.token.strip() not in str(error)), error
        return error and error.code

    assert code(secured.tls()) is None
    assert code(secured.tls("localhost")) is None
    assert code(secured.tls("another.invalid")) == "unreachable"
    assert code(Tls()) == "unreachable"
    assert code(Tls(ca_file=secured.data / "tls/ca.pem")) == "unauthenticated"
    assert code(secured.tls(), token=UNKNOWN_TOKEN) == "unauthenticated"
    assert code(secured.tls(), tenant="another") == "forbidden"


def test_plaintext_on_a_tls_port_is_unreachable(make_client: MakeClient, secured: Secured) -> None:
    error = failure(make_client(secured.address, retry=ONCE))
    assert error is not None
    assert (error.code, error.definite) == ("unreachable", True), error


def test_a_token_file_is_followed(make_client: MakeClient, secured: Secured, tmp_path: Path) -> None:
    file = tmp_path / "token"
    file.write_text(UNKNOWN_TOKEN)
    client = make_client(secured.address, tls=secured.tls(), token_file=file, tenant="shop", retry=ONCE)
    file.write_text("half")
    assert "the previous token was sent, because" in str(failure(client))
    file.write_text(secured.token)
    assert failure(client) is None
    with pytest.raises(ValueError, match="found a token"):
        AccessToken.from_file(secured.token)


def test_a_replaced_token_is_used(make_client: MakeClient, secured: Secured) -> None:
    token = AccessToken(UNKNOWN_TOKEN)
    client = make_client(secured.address, tls=secured.tls(), token=token, tenant="shop")
    assert failure(client) is not None
    token.replace(secured.token)
    assert failure(client) is None


def test_changed_certificates_are_used(secured: Secured, tmp_path: Path) -> None:
    folder, ca = secured.data / "tls", tmp_path / "ca.pem"
    shutil.copy(folder / "client.pem", ca)
    tls = Tls(ca_file=ca, certificate_files=(folder / "client.pem", folder / "client.key"))
    with Client(secured.address, tls=tls, token=secured.token, tenant="shop", retry=ONCE) as client:
        assert failure(client) is not None
        shutil.copy(folder / "ca.pem", ca)
        eventually(lambda: failure(client) is None)
