"""The queues of the scenario `outage`, each with its real broker and with workers that follow the guide."""

import abc
import contextlib
from collections.abc import Sequence
from pathlib import Path

from ..processes import REPOSITORY, SUITE, Process, free_port, output_of, required_program
from ..wire import HOST

WORKERS = SUITE / "workers"
#: What a worker prints when it takes messages.
READY = "ready\n"


class Queue(abc.ABC):
    """Delivers the messages `m0`, `m1` and so on. For each, a worker inserts a row into the table `effects`."""

    #: Number of messages that one worker runs at a time.
    slots = 1

    def __init__(self, folder: Path, node: str, stack: contextlib.AsyncExitStack) -> None:
        """`node` is the address of the store. The stack ends all processes."""
        self._folder = folder
        self._node = node
        self._stack = stack

    @abc.abstractmethod
    async def start(self, databases: list[str]) -> list[Process]:
        """Starts the broker, and returns a worker for each of these URLs."""

    @abc.abstractmethod
    async def send(self, count: int) -> None:
        """Returns when that many messages wait."""

    @abc.abstractmethod
    async def is_drained(self) -> bool:
        """Returns false while it is known that a message will be delivered."""

    async def note_kill(self) -> None:  # noqa: B027
        """Is called when a worker has just been killed."""

    async def return_messages(self) -> int:
        """Returns the number of the killed worker's messages for which the driver has shortened a wait."""
        return 0

    def _process(self, name: str, *command: str | Path) -> Process:
        process = Process(command, self._folder / f"{name}.log")
        self._stack.callback(process.kill)
        return process


class _RedisQueue(Queue):
    async def _start_redis(self) -> None:
        self._port = str(free_port())
        flags = ["--bind", HOST, "--port", self._port, "--dir", self._folder]
        await self._process("redis", required_program("redis-server"), *flags).start_until("Ready to accept")

    async def _redis(self, *command: str) -> list[str]:
        return (await output_of("redis-cli", "-e", "-h", HOST, "-p", self._port, *command)).split()


class Celery(_RedisQueue):
    """Redis gets the messages of a killed worker back after `visibility_timeout`, which is an hour by default.

    The workers keep that default. The driver lets the hour pass for those messages alone, by changing the time at
    which they were taken. A worker then restores them in its usual way.
    """

    slots = 2

    async def start(self, databases: list[str]) -> list[Process]:
        await self._start_redis()
        self._program = [await _built("python", "setup"), WORKERS / "celery_worker.py"]
        work = [*self._program, "work", self._port, self._node]
        return [self._process(f"worker-{n}", *work, url, str(self.slots)) for n, url in enumerate(databases)]

    async def send(self, count: int) -> None:
        await output_of(*self._program, "send", self._port, str(count))

    async def is_drained(self) -> bool:
        return await self._redis("EXISTS", "celery", "unacked") == ["0"]

    async def note_kill(self) -> None:
        self._taken = await self._redis("ZRANGE", "unacked_index", "0", "-1")

    async def return_messages(self) -> int:
        # The other workers have acknowledged theirs by now, and `XX` adds none of those again.
        aged = [word for tag in self._taken for word in ("0", tag)]
        return int(*await self._redis("ZADD", "unacked_index", "XX", "CH", *aged))


class BullMq(_RedisQueue):
    """Its workers notice by themselves that the job of a killed one has stalled."""

    _PROGRAM: Sequence[str | Path] = ("node", WORKERS / "bullmq-worker.mjs")

    async def start(self, databases: list[str]) -> list[Process]:
        await self._start_redis()
        await output_of(REPOSITORY / "sdk/typescript/check", "setup")
        work = [*self._PROGRAM, "work", self._port, self._node]
        return [self._process(f"worker-{number}", *work, url) for number, url in enumerate(databases)]

    async def send(self, count: int) -> None:
        await output_of(*self._PROGRAM, "send", self._port, str(count))

    async def is_drained(self) -> bool:
        return await self._redis("EXISTS", *(f"bull:orders:{name}" for name in ("wait", "active", "delayed"))) == ["0"]


class Kafka(Queue):
    """The broker and the workers are a program of the Java modules."""

    async def start(self, databases: list[str]) -> list[Process]:
        self._program, self._port = await _built("java", "kafka"), str(free_port())
        broker = [self._program, "broker", self._port, str(free_port()), self._folder / "kafka.data"]
        await self._process("kafka", *broker).start_until(READY)
        work = [self._program, "work", self._port, self._node]
        return [self._process(f"worker-{number}", *work, f"jdbc:{url}") for number, url in enumerate(databases)]

    async def send(self, count: int) -> None:
        await output_of(self._program, "send", self._port, str(count))

    async def is_drained(self) -> bool:
        # A topic keeps its records, so only the keys show what is left.
        return True


async def _built(package: str, command: str) -> str:
    """Returns the path that a command of a package prints last."""
    return (await output_of(REPOSITORY / "sdk" / package / "check", command)).splitlines()[-1]
