import asyncio
import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import django
import pytest
import receipt_support
import support
from django.conf import settings
from django.db import connection
from receipt_support import Servers, Shop

from holdfast_client import AsyncClient, Client


@pytest.fixture(autouse=True)
def time_limit() -> Iterator[None]:
    """Fails a test that hangs, in a way that still ends the processes that it started."""
    signal.signal(signal.SIGALRM, lambda _number, _frame: pytest.fail("the test exceeded its time limit"))
    signal.alarm(int(2 * support.LIMIT))
    yield
    signal.alarm(0)


@pytest.fixture(scope="session")
def store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with support.dev(tmp_path_factory.mktemp("store")) as address:
        yield address


@pytest.fixture
def client(store: str) -> Iterator[Client]:
    """A blocking client with a tenant of its own."""
    with Client(store, tenant=support.new_name()) as client:
        yield client


@pytest.fixture(params=["sync", "async"])
def make_client(request: pytest.FixtureRequest) -> Iterator[Callable[..., Client]]:
    """Creates clients of each kind in turn, both with the interface of the blocking one."""
    loop, clients = asyncio.new_event_loop(), list[Any]()
    thread = threading.Thread(target=loop.run_forever, daemon=True)
    thread.start()

    def make(*args: Any, **given: Any) -> Any:
        given.setdefault("tenant", support.new_name())
        is_sync = request.param == "sync"
        clients.append(Client(*args, **given) if is_sync else support.Blocking(AsyncClient(*args, **given), loop))
        return clients[-1]

    yield make
    for client in clients:
        client.close()
    loop.call_soon_threadsafe(loop.stop)
    thread.join()
    loop.close()


@pytest.fixture
def either(make_client: Callable[..., Client], store: str) -> Client:
    return make_client(store)


@pytest.fixture(scope="session")
def database(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Configures Django, which a process can do only once."""
    file = tmp_path_factory.mktemp("django") / "shop.sqlite"
    settings.configure(
        ROOT_URLCONF="test_django",
        ALLOWED_HOSTS=["*"],
        SECRET_KEY="test",
        MIDDLEWARE=["holdfast_client.django.IdempotencyMiddleware"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": file, "ATOMIC_REQUESTS": True}},
    )
    django.setup()
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE accounts (id INTEGER PRIMARY KEY)")
        cursor.execute("CREATE TABLE charges (account REFERENCES accounts DEFERRABLE INITIALLY DEFERRED)")
        cursor.execute("INSERT INTO accounts VALUES (1)")
    return file


@pytest.fixture(scope="session")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    command = [sys.executable, "-m", "hatchling", "build", "--target", "wheel", "--directory", os.fspath(folder)]
    subprocess.run(command, cwd=support.PACKAGE, check=True, capture_output=True)
    [file] = folder.iterdir()
    return file


@pytest.fixture(scope="session")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    with receipt_support.servers(tmp_path_factory.mktemp("receipts")) as servers:
        yield servers


@pytest.fixture(scope="module")
def shop(servers: Servers) -> Iterator[Shop]:
    with contextlib.closing(Shop(servers)) as shop:
        yield shop
