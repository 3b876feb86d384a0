"""TLS and access tokens, against a store that requires both."""

import asyncio
import os
import shutil
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import httpx
import pytest
import support
from support import REQUEST, eventually, granted, new_name

from holdfast_client import AccessToken, AsyncClient, Client, Envelope, RetryPolicy, StoreError, Tls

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


def test_a_certificate_of_another_ca_is_no_outage(make_client: MakeClient, secured: Secured, tmp_path: Path) -> None:
    with support.dev(tmp_path, "--tls"):
        files = (tmp_path / "data/tls/client.pem", tmp_path / "data/tls/client.key")
        tls = Tls(ca_file=secured.data / "tls/ca.pem", certificate_files=files)
        assert str(failure(make_client(secured.address, tls=tls, retry=ONCE))).startswith("unauthenticated")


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


def test_a_session_ends_with_its_token_and_the_next_one_has_the_new_token(secured: Secured) -> None:
    async def burst(client: AsyncClient) -> set[str | None]:
        ends = await asyncio.gather(*(client.lookup(new_name()) for _ in range(50)), return_exceptions=True)
        return {getattr(end, "code", None) for end in ends}

    async def revoke() -> None:
        async with AsyncClient(secured.address, tls=secured.tls(), token=token, tenant="shop") as client:
            assert [await burst(client), await burst(client)] == [{None}] * 2
            await asyncio.to_thread(subprocess.check_output, [*ctl, "revoke", "old"], cwd=folder)
            while await burst(client) != {"unauthenticated"}:  # noqa: ASYNC110 - the node checks by a timer
                await asyncio.sleep(0.1)
            token.replace(secured.token)
            assert await burst(client) == {None}

    folder, role = secured.data.parent, ["--role", "service", "--tenant", "shop", "--expires", "1d"]
    ctl = [os.environ["HOLDFAST_BIN"], "ctl", "--address", "unix:data/admin.sock", "token"]
    token = AccessToken(subprocess.check_output([*ctl, "create", "old", *role], cwd=folder, text=True))
    asyncio.run(revoke())


def test_changed_certificates_are_used(secured: Secured, tmp_path: Path) -> None:
    folder, ca = secured.data / "tls", tmp_path / "ca.pem"
    shutil.copy(folder / "client.pem", ca)
    tls = Tls(ca_file=ca, certificate_files=(folder / "client.pem", folder / "client.key"))
    with Client(secured.address, tls=tls, token=secured.token, tenant="shop", retry=ONCE) as client:
        assert failure(client) is not None
        shutil.copy(folder / "ca.pem", ca)
        eventually(lambda: failure(client) is None)


SAVED_AS: dict[str, Callable[[list[str]], bytes]] = {
    "joined without a newline": lambda parts: "".join(part.strip() for part in parts).encode(),
    "byte order marks": lambda parts: b"".join(part.encode("utf-8-sig") for part in parts),
    "utf-16 with crlf": lambda parts: "".join(parts).replace("\n", "\r\n").encode("utf-16"),
    "last part indented": lambda parts: "".join([*parts[:-1], textwrap.indent(parts[-1], "  ")]).encode(),
}


@pytest.mark.parametrize("form", SAVED_AS)
def test_files_are_read_whole_however_they_were_saved(secured: Secured, tmp_path: Path, form: str) -> None:
    ca, certificate, key = (
        (secured.data / "tls" / name).read_text() for name in ("ca.pem", "client.pem", "client.key")
    )
    for name, parts in {"ca": [certificate, ca], "both": [certificate, key], "token": [secured.token]}.items():
        (tmp_path / name).write_bytes(SAVED_AS[form](parts))
    tls = Tls(ca_file=tmp_path / "ca", certificate_files=(tmp_path / "both", tmp_path / "both"))
    with Client(secured.address, tls=tls, token_file=tmp_path / "token", tenant="shop", retry=ONCE) as client:
        assert failure(client) is None


def test_a_file_of_which_a_part_would_be_dropped_is_refused_by_name(secured: Secured, tmp_path: Path) -> None:
    file, ca = tmp_path / "damaged", (secured.data / "tls/ca.pem").read_text()
    for second in (ca[:15], ca[:200], ca[3:], ca.partition("\n")[2], f"text{ca}", ca.replace("M", "?")):
        file.write_text(ca + second)
        with pytest.raises(OSError, match=str(file)):
            Tls(ca_file=file)
    file.write_text(f"{UNKNOWN_TOKEN}{' ' * 20_000}{secured.token}")
    with pytest.raises(OSError, match=str(file)):
        AccessToken.from_file(file)


def test_gevent_workers_use_nothing_from_before_their_fork(secured: Secured, tmp_path: Path) -> None:
    """Both requests have to be in their handlers at the same time, in one worker."""
    folder, port = secured.data / "tls", support.free_port()
    program = f"""
        import functools, threading, flask
        from holdfast_client import Client, Tls
        from holdfast_client.flask import protect

        tls = Tls(ca_file="{folder}/ca.pem", certificate_files=("{folder}/client.pem", "{folder}/client.key"))
        client = Client("{secured.address}", tls=tls, token="{secured.token.strip()}", tenant="shop")
        client.connect()
        app, barrier = flask.Flask(__name__), functools.cache(lambda: threading.Barrier(2))
        app.post("/")(lambda: str(barrier().wait(20)))
        protect(app, client)
    """
    (tmp_path / "shop.py").write_text(textwrap.dedent(program))
    server = [sys.executable, "-m", "gunicorn", "shop:app", "-b", f"127.0.0.1:{port}", "-k", "gevent", "--preload"]

    def post(key: str) -> tuple[int, str | None]:
        response = caller.post(f"http://127.0.0.1:{port}/", headers={"idempotency-key": key})
        return response.status_code, response.headers.get("idempotency-status")

    log, keys = tmp_path / "server.log", [new_name(), new_name()]
    with (
        support.background(server, log, cwd=tmp_path, env={**os.environ, "HOME": str(tmp_path)}) as process,
        httpx.Client(trust_env=False, timeout=support.LIMIT) as caller,
        ThreadPoolExecutor() as pool,
    ):
        eventually(lambda: "Listening" in log.read_text() or process.poll() is not None)
        assert list(pool.map(post, keys)) == [(200, "executed")] * 2, log.read_text()
        assert post(keys[0]) == (200, "replayed")


def test_a_token_file_may_hold_a_long_jwt(tmp_path: Path) -> None:
    jwt = f"eyAi.{'b' * 8000}.{'c' * 86}"
    (tmp_path / "token").write_text(jwt)
    assert AccessToken.from_file(tmp_path / "token").header() == f"Bearer {jwt}"


@pytest.mark.parametrize("outage", [None, (502, {}, b"")])
def test_a_refusal_before_an_outage_stays_a_refusal(
    make_client: MakeClient, tmp_path: Path, outage: support.Response | None
) -> None:
    file = tmp_path / "token"
    file.write_text(UNKNOWN_TOKEN)

    def respond(received: support.Received) -> support.Response | None:
        if received.target != "/v1/reserve" or UNKNOWN_TOKEN not in received.headers["authorization"]:
            return outage
        file.write_text("hfat_" + "Q" * 43)
        return 401, {}, b'{"code":"unauthenticated","detail":"","definite":true,"retryable":false}'

    with support.server(respond) as node, pytest.raises(StoreError, match="unauthenticated"):
        make_client(node, token_file=file, retry=ONCE).reserve("k", REQUEST)
