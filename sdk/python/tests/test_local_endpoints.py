"""A job has no contract, so its grants show whether its endpoint is `local`."""

import contextlib
import json
import threading
from collections.abc import Callable

import pytest
import support

from holdfast_client import Client, Digest


@pytest.mark.parametrize(("epoch", "is_flagged", "stays"), [(0, False, True), (0, True, False), (1, False, False)])
def test_only_a_local_job_waits_for_a_silent_region(
    store: str, make_client: Callable[..., Client], epoch: int, is_flagged: bool, stays: bool
) -> None:
    is_paused, resumed, dropped = False, threading.Event(), list[str]()

    def near(received: support.Received) -> support.Response | None:
        if is_paused:
            dropped.append(received.target)
            if received.target != "/v1/reserve":
                resumed.wait(support.LIMIT)
            return None
        response = support.forward(store, received)
        if response and received.target == "/v1/reserve":
            token = {"fencing": {"epoch": epoch, "sequence": 1}, "fencing_token": f"{epoch}.1"}
            return 200, {}, json.dumps(json.loads(response[2]) | token | {"possible_duplicate": is_flagged}).encode()
        return response

    with support.server(near) as address, contextlib.ExitStack() as cleanup:
        cleanup.callback(resumed.set)
        client = make_client(address, elsewhere=store)
        support.granted(client.reserve("first", Digest(b"1"), endpoint="mail")).release()
        is_paused = True
        # This call finds the region silent.
        client.lookup("first")
        support.granted(client.reserve("second", Digest(b"1"), endpoint="mail")).release()
        assert ("/v1/reserve" in dropped) == stays
