"""Runs the guides as they are written, on the built wheel. Only their ports are replaced by free ones."""

import contextlib
import os
import re
import socket
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest
from support import GUIDES, LIMIT, PACKAGE, background, eventually, free_port

SHARED_PAGES = ["../consumers.md", "../outgoing.md", "../sagas.md"]
PAGES = [*(page.name for page in sorted(GUIDES.iterdir()) if "```console" in page.read_text()), *SHARED_PAGES]


def new_environment(folder: Path) -> Path:
    """Returns the folder of its programs."""
    venv.create(folder, symlinks=True)
    return folder / "bin"


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def text_of(page: str) -> str:
    """Of a page for all languages, it returns the section or the folds for Python."""
    text = (GUIDES / page).read_text()
    if page not in SHARED_PAGES:
        return text
    parts = re.findall(r"\n## Python\n.*?\n## |<summary>Python.*?</details>", text, re.DOTALL)
    assert "```console" in "".join(parts), "the page has no commands for Python"
    return "".join(parts)


@pytest.fixture(scope="module")
def programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """An environment with the pinned frameworks, in which the guides install the package."""
    folder = tmp_path_factory.mktemp("environment")
    programs = new_environment(folder)
    [packages] = folder.glob("lib/python*/site-packages")
    (packages / "pinned.pth").write_text(sysconfig.get_path("purelib"))
    (programs / "holdfast").write_text(
        '#!/bin/sh\nexec "$HOLDFAST_BIN" "$@" --listen "127.0.0.1:$STORE_PORT" --health-listen 127.0.0.1:0\n'
    )
    (programs / "holdfast").chmod(0o755)
    return programs


@pytest.mark.parametrize("page", PAGES)
def test_guide(page: str, programs: Path, wheel: Path, tmp_path: Path) -> None:
    ports = {written: str(free_port()) for written in ("7400", "8000", "8001")}
    text = re.sub(r"\b(7400|800[01])\b", lambda port: ports[port[0]], text_of(page))
    environment = {
        **os.environ,
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PIP_NO_INDEX": "1",
        "HOLDFAST_WHEEL": str(wheel),
        # Without bytecode, each command would compile its framework again.
        "PYTHONDONTWRITEBYTECODE": "",
        "PIP_DISABLE_PIP_VERSION_CHECK": "1",
        "STORE_PORT": ports["7400"],
        "HOME": str(tmp_path),
        "TMPDIR": str(tmp_path),
        "no_proxy": "*",
    }
    with contextlib.ExitStack() as processes:
        for language, block in re.findall(r"```(\w*)\n(.*?)```", text, re.DOTALL):
            if language == "python":
                name, _, where = block.splitlines()[0].removeprefix("# ").partition(", ")
                with (tmp_path / name).open("a" if where == "at the end" else "w") as file:
                    file.write(block)
                continue
            assert language == "console"
            for command, expected in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block, re.MULTILINE):
                shell = ["sh", "-c", command.removesuffix(" &")]
                if command.endswith(" &"):
                    port = int(next((port for port in ports.values() if port in command), ports["7400"]))
                    log = tmp_path / "last.log"
                    process = processes.enter_context(background(shell, log, cwd=tmp_path, env=environment))
                    eventually(lambda port=port, process=process: is_listening(port) or process.poll() is not None)
                    assert process.poll() is None, log.read_text()
                    continue
                done = subprocess.run(
                    shell, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=LIMIT
                )
                assert done.returncode == 0, done.stderr
                pattern = ".*".join(map(re.escape, expected.strip().replace("\n…\n", "\n…").split("…")))
                assert re.fullmatch(pattern, done.stdout.strip(), re.DOTALL), f"{command}\n{done.stdout}"


def run_the_guide_to_tests(store: str, folder: Path) -> str:
    """Returns the names of the tests, each with its result."""
    for name, source in re.findall(r"```python\n# (\S+)\n(.*?)```", (GUIDES / "../testing.md").read_text(), re.DOTALL):
        (folder / name).write_text(source)
    environment = {**os.environ, "HOLDFAST_TEST_ADDRESS": store, "HOLDFAST_BIN": "./missing"}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)
    command = [sys.executable, "-m", "pytest", "--verbose"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, timeout=LIMIT)
    assert done.returncode == 0, done.stdout
    return done.stdout


def test_the_guide_to_tests_passes_twice_on_a_running_store(store: str, tmp_path: Path) -> None:
    for _ in range(2):
        output = run_the_guide_to_tests(store, tmp_path)
        assert ("asks_the_bank PASSED" in output, "is_held PASSED" in output) == (True, True)


def test_the_wheel_works_in_an_empty_environment(wheel: Path, store: str, tmp_path: Path) -> None:
    python = new_environment(tmp_path / "environment") / "python"
    pip = [sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check", "install", "--no-compile"]
    subprocess.run([*pip, "--quiet", "--constraint", PACKAGE / "requirements.txt", wheel], check=True)
    program = f"""if True:
        import importlib.metadata, importlib.resources
        import holdfast_client.asgi, holdfast_client.wsgi
        from holdfast_client import *
        assert all("extra ==" in need for need in importlib.metadata.requires("holdfast-client"))
        assert (importlib.resources.files("holdfast_client") / "py.typed").is_file()
        with Client("{store}", tenant="wheel") as client:
            print(*(client.run("k", Digest(b"1"), lambda _: Envelope(204)).status for _ in range(2)))
    """
    output = subprocess.check_output([python, "-W", "error", "-c", program], cwd=tmp_path, text=True)
    assert output == "executed replayed\n"
