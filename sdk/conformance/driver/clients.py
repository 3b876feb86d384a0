"""Sends requests through clients of other projects, which retry by their own rules."""

import asyncio
import base64
import itertools
import json
import re
import subprocess
import sys
from pathlib import Path

from .processes import SUITE, output_of
from .values import Object, Violation, known_members
from .wire import HOST, Request, Response, parse_head

_PYTHON = (sys.executable, str(SUITE / "clients" / "libraries.py"))
_NODE = ("node", str(SUITE / "clients" / "libraries.mjs"))
_LIBRARIES = {"stripe": _PYTHON, "requests": _PYTHON, "httpx": _PYTHON, "axios-retry": _NODE, "got": _NODE}
_RETRIES = 8
_HEY_REQUESTS, _HEY_CONNECTIONS = 24, 6


class Clients:
    """The libraries run in one process for each language, which gets calls and returns results as lines of JSON."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._numbers = itertools.count()
        self._starting = asyncio.Lock()
        self._workers: dict[tuple[str, str], tuple[asyncio.StreamWriter, asyncio.Task[None]]] = {}
        self._results: dict[int, asyncio.Future[Object]] = {}

    async def send(self, client: Object, port: int, request: Request) -> Response:
        """Returns what the client gives its caller in the end, with the body decompressed.

        `client` has its `name`, and optionally `timeout_ms` for each attempt.
        """
        name, timeout_ms = known_members(client, ("name", "timeout_ms"))["name"], client.get("timeout_ms", 20_000)
        url = f"http://{HOST}:{port}{request.target}"
        if name == "hey":
            return await _hey(url, request)
        if name == "curl":
            response = await self._curl(url, request, timeout_ms)
        else:
            call: Object = {"client": name, "url": url, "headers": dict(request.headers), "body": request.body.decode()}
            call |= {"chunked": request.chunked, "timeout_ms": timeout_ms, "retries": _RETRIES}
            result = await self._call(_LIBRARIES[name], call)
            headers = [(header.lower(), str(value)) for header, value in result.get("headers", {}).items()]
            body = base64.b64decode(result.get("body_base64", ""))
            response = Response(result.get("status"), True, result.get("error"), headers=headers, body=body)
        response.set_header("content-encoding", None)
        return response

    async def close(self) -> None:
        """Ends the processes."""
        for calls, reading in self._workers.values():
            calls.close()
            await reading

    async def _call(self, command: tuple[str, str], call: Object) -> Object:
        async with self._starting:
            if command not in self._workers:
                worker = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
                assert worker.stdin
                self._workers[command] = (worker.stdin, asyncio.create_task(self._read_results(worker)))
        number = next(self._numbers)
        result = self._results[number] = asyncio.get_running_loop().create_future()
        self._workers[command][0].write(json.dumps({"number": number, **call}).encode() + b"\n")
        return await result

    async def _read_results(self, worker: asyncio.subprocess.Process) -> None:
        assert worker.stdout
        async for line in worker.stdout:
            result = json.loads(line)
            waiting = self._results.pop(result["number"])
            if not waiting.cancelled():
                waiting.set_result(result)
        await worker.wait()

    async def _curl(self, url: str, request: Request, timeout_ms: int) -> Response:
        body = self._folder / f"curl-{next(self._numbers)}"
        body.touch()
        flags = ["--disable", "--silent", "--show-error", "--compressed", "--noproxy", "*", "--dump-header", "-"]
        flags += ["--retry", str(_RETRIES), "--max-time", str(timeout_ms / 1000), "--output", str(body)]
        flags += ["-H", "transfer-encoding: chunked"] if request.chunked else []
        try:
            heads = await output_of("curl", *flags, *_header_flags(request), "--data-raw", request.body.decode(), url)
        except RuntimeError as error:
            raise Violation(str(error)) from None
        words, headers = parse_head(heads.rstrip().split("\r\n\r\n")[-1].encode())
        return Response(int(words[1]), True, headers=headers, body=body.read_bytes())


async def _hey(url: str, request: Request) -> Response:
    """Sends the request many times at once. Returns the status if all responses have the same one."""
    flags = ["-n", str(_HEY_REQUESTS), "-c", str(_HEY_CONNECTIONS), "-m", request.method, "-T", "application/json"]
    summary = await output_of("hey", *flags, *_header_flags(request), "-d", request.body.decode(), url)
    uniform = re.search(rf"\[(\d+)\]\s+{_HEY_REQUESTS} responses", summary)
    return Response(int(uniform[1]) if uniform else None, True, body=summary.partition("Status code")[2].encode())


def _header_flags(request: Request) -> list[str]:
    return [flag for name, value in request.headers for flag in ("-H", f"{name}: {value}")]
