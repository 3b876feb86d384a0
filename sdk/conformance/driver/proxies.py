"""Real proxies between a client and the store: nginx and HAProxy."""

import asyncio
import contextlib
from pathlib import Path

from .processes import START_LIMIT_S, Process, eventually, free_port, required_program
from .wire import HOST

# With `worker_shutdown_timeout`, a reload ends sessions of both kinds. Without it they keep their old worker alive.
_NGINX = """
daemon off;
pid {file}.pid;
error_log stderr;
worker_shutdown_timeout 100ms;
worker_rlimit_nofile 4096;
events {{ worker_connections 4096; }}
http {{
    access_log off;
    client_max_body_size 0;
    {temporary}
    server {{
        listen {host}:{port} {protocol};
        location / {{ {passing} }}
    }}
}}
"""
_PASS_GRPC = "grpc_pass grpc://{};"
_PASS_JSON = """proxy_pass http://{}; proxy_http_version 1.1;
    proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection $http_connection;"""
# Its checks only connect. So it finds a way that refuses connections, and not one that is silent.
_HAPROXY = """
global
    maxconn 2048
    nbthread 1
listen store
    bind {host}:{port}
    mode tcp
    balance roundrobin
    option redispatch 1
    timeout connect 2s
    timeout client 5m
    timeout server 5m
    default-server check inter 500ms fall 2
"""


class Proxy:
    """A proxy that listens on `port`."""

    def __init__(self, port: int, process: Process) -> None:
        self.port = port
        self._process = process

    async def start(self, stack: contextlib.ExitStack) -> None:
        """Serves until the stack is closed."""

        async def is_listening() -> bool:
            with contextlib.suppress(OSError):
                (await asyncio.open_connection(HOST, self.port))[1].close()
                return True
            return False

        stack.callback(self._process.kill)
        self._process.start()
        await self._process.wait_until(is_listening)

    async def reload(self) -> None:
        """Makes nginx read its configuration again, and waits until its old worker has exited."""
        before = self._process.pids()

        async def has_exited() -> bool:
            return not all(map(self._process.has_process, before))

        self._process.reload()
        if not await eventually(has_exited, START_LIMIT_S):
            raise RuntimeError(f"{self._process.log.stem} keeps its old worker")


def nginx(folder: Path, node_port: int, is_grpc: bool) -> Proxy:
    """Returns a proxy for gRPC, or for HTTP/1.1 with upgrades. Without TLS, one port of nginx cannot have both."""
    port = free_port()
    file = folder / f"nginx-{port}.conf"
    kinds = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    temporary = " ".join(f"{kind}_temp_path {file}.{kind};" for kind in kinds)
    protocol, passing = ("http2", _PASS_GRPC) if is_grpc else ("", _PASS_JSON)
    passing = passing.format(f"{HOST}:{node_port}")
    file.write_text(
        _NGINX.format(file=file, temporary=temporary, host=HOST, port=port, protocol=protocol, passing=passing)
    )
    return Proxy(port, Process([required_program("nginx"), "-e", "stderr", "-c", file], file.with_suffix(".log")))


def haproxy(folder: Path, way_ports: list[int]) -> Proxy:
    """Returns a balancer that gives each connection to the next of these ports."""
    port = free_port()
    file = folder / f"haproxy-{port}.conf"
    servers = "".join(f"    server way-{way} {HOST}:{way}\n" for way in way_ports)
    file.write_text(_HAPROXY.format(host=HOST, port=port) + servers)
    return Proxy(port, Process([required_program("haproxy"), "-db", "-f", file], file.with_suffix(".log")))
