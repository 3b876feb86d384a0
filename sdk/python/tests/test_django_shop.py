"""Every form of a shop is sent twice, and the customer gets only the second response."""

import contextlib
import re
import sys
from collections.abc import Generator, Iterator
from pathlib import Path

import httpx
import pytest
import support


@contextlib.contextmanager
def running_shop(folder: Path, store: str, place: str) -> Generator[str]:
    port, log = support.free_port(), folder / "shop.log"
    command = [sys.executable, str(Path(__file__).with_name("django_shop.py")), str(port), store, place]
    with support.background(command, log, cwd=folder) as process:
        support.eventually(lambda: "ready\n" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()
        yield f"127.0.0.1:{port}"


@pytest.fixture(params=["middleware", "gateway"])
def address(request: pytest.FixtureRequest, store: str, tmp_path: Path) -> Iterator[str]:
    with contextlib.ExitStack() as stack:
        address = stack.enter_context(running_shop(tmp_path, store, "none" if request.param == "gateway" else "first"))
        if request.param == "gateway":
            guide = (support.GUIDES.parent / "forms.md").read_text()
            route = re.findall(r"```toml\n(.*?)```", guide, re.DOTALL)[0].replace("127.0.0.1:9000", address)
            of_form = route.partition("\n\n")[0] + "\n"
            route += "".join(of_form.replace("/checkout", path) for path in ("/add", "/register", "/login", "/logout"))
            file = tmp_path / "gateway.toml"
            file.write_text(f'listen = "127.0.0.1:0"\nadmin_listen = "127.0.0.1:0"\nnodes = ["{store}"]\n{route}')
            address = stack.enter_context(support.holdfast(tmp_path, "gateway", "--config", str(file)))
        yield address


def browser(address: str) -> httpx.Client:
    return httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=support.LIMIT)


def form(customer: httpx.Client) -> dict[str, str]:
    return dict(re.findall(r'name="(\w+)" value="(.*?)"', customer.get("/").text))


def visible(response: httpx.Response) -> object:
    ignored = ("idempoten", "holdfast-", "date", "server", "content-length", "transfer-encoding")
    headers = sorted(line for line in response.headers.multi_items() if not line[0].startswith(ignored))
    return response.status_code, headers, response.text


def submit_twice(customer: httpx.Client, action: str, **fields: str) -> str:
    """Returns what the home page shows afterwards."""
    request = customer.build_request("POST", action, data=form(customer) | fields)
    cookies = httpx.Cookies(customer.cookies)
    lost = customer.send(request)
    customer.cookies = cookies
    received = customer.send(request)
    assert [response.headers["idempotency-status"] for response in (lost, received)] == ["executed", "replayed"]
    assert visible(received) == visible(lost)
    assert received.headers["x-frame-options"] == "DENY"
    return re.findall("<p>(.*)</p>", customer.get("/").text)[0]


def test_the_second_response_serves_the_customer_as_the_first_would(address: str, tmp_path: Path) -> None:
    account, orders = {"name": "ada", "password": "secret"}, ["tea+jam for ada", "ink for AnonymousUser"]
    with browser(address) as ada, browser(address) as guest:
        assert submit_twice(ada, "/add", product="tea") == "AnonymousUser: ['tea'] [] []"
        assert submit_twice(guest, "/add", product="ink") == "AnonymousUser: ['ink'] [] []"
        assert submit_twice(ada, "/register", **account) == "ada: ['tea'] [] []"
        assert submit_twice(ada, "/add", product="jam") == "ada: ['tea', 'jam'] [] []"
        assert submit_twice(ada, "/checkout") == f"ada: [] ['Thank you'] {orders[:1]}"
        assert submit_twice(guest, "/checkout") == f"AnonymousUser: [] ['Thank you'] {orders}"
        assert submit_twice(ada, "/logout") == f"AnonymousUser: [] [] {orders}"
        assert submit_twice(ada, "/login", **account) == f"ada: [] [] {orders}"
        copied = form(ada) | {"product": "tea"}
        assert ["sessionid" in caller.post("/add", data=copied).cookies for caller in (ada, guest)] == [True, False]
    assert not any("will lack" in log.read_text() for log in tmp_path.glob("*.log"))


def test_an_upload_passes_unless_its_key_may_follow_the_file(address: str, tmp_path: Path) -> None:
    photo = {"photo": ("photo.jpg", bytes(300_000))}
    with browser(address) as guest:
        fields = form(guest)
        key = {"idempotency_key": (None, fields.pop("idempotency_key").encode())}
        assert guest.post("/upload", data=fields, files=photo).text == "300000"
        for _ in range(2):
            assert guest.post("/checkout", data=fields, files=photo | key).json()["code"] == "key-invalid"
    support.eventually(lambda: sum(log.read_text().count("keys.md#uploads") for log in tmp_path.glob("*.log")) == 1)


def test_a_session_that_begins_outside_the_middleware_is_reported(store: str, tmp_path: Path) -> None:
    with running_shop(tmp_path, store, "last") as address, browser(address) as guest:
        assert "sessionid" in guest.post("/add", data=form(guest) | {"product": "tea"}).cookies
    assert "list the idempotency middleware before SessionMiddleware" in (tmp_path / "shop.log").read_text()


def test_a_user_gets_the_replay_with_a_new_session_and_a_new_csrf_token(store: str, tmp_path: Path) -> None:
    def post(customer: httpx.Client, action: str, **fields: str) -> str:
        page = form(customer)
        headers = {"x-csrftoken": page.pop("csrfmiddlewaretoken")}
        response = customer.post(action, data=page | fields, headers=headers)
        return response.headers.get("idempotency-status") or response.json()["code"]

    order, account = {"idempotency_key": support.new_name(), "product": "tea"}, {"name": "ada", "password": "secret"}
    with running_shop(tmp_path, store, "last") as address, contextlib.ExitStack() as stack:
        ada, renewed, bob, _guest = browsers = [stack.enter_context(browser(address)) for _ in range(4)]
        post(ada, "/register", **account)
        post(renewed, "/login", **account)
        post(bob, "/register", name="bob", password="secret")
        assert [post(each, "/add", **order) for each in browsers] == ["executed", "replayed", *["other-caller"] * 2]
