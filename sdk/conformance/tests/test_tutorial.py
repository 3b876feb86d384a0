"""Runs docs/guides/tutorial.md as it is written, in each language, with a kill after the charge and one before it.

Each run has a network of its own, so the ports are those of the page. The commands that build the programs are not
run: the packages' scripts `check` have built them.
"""

import asyncio
import os
import re
import subprocess
import tempfile
import unittest
from pathlib import Path

from driver.processes import REPOSITORY, START_LIMIT_S, eventually, output_of, required_path

PAGE = REPOSITORY / "docs/guides/tutorial.md"
FOLD = re.compile(r"<details>\n<summary>(\w+).*?</details>", re.DOTALL)
LANGUAGES = ["Gateway", "TypeScript", "Python", "Go", "Java", "Rust"]
#: What the list of held keys shows until the lease has ended, and a retry until the check has answered.
NOT_YET = ("no key matches", '"code":"in-progress"')
#: Whoever could ask a check without the secret would read responses, and cancel charges.
FORGERY = """curl -sS -o /dev/null -w '%{http_code}\\n' 127.0.0.1:8080/check -H 'content-type: application/json' \\
    -H 'webhook-id: 1' -H "webhook-timestamp: $(date +%s)" -H 'webhook-signature: v1,AAAA' \\
    -d '{"key":"forged","fencing_token":"1.1"}'"""


def steps_of(text: str) -> list[tuple[str, str]]:
    """Returns each command with the output that the page shows."""
    blocks = re.findall(r"```console\n(.*?)```", text, re.DOTALL)
    return re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", "".join(blocks), re.MULTILINE)


def is_shown(shown: str, printed: str) -> bool:
    """`…` stands for any text. Lines of different programs come in any order."""
    return all(re.search(".*".join(map(re.escape, line.split("…"))), printed) for line in shown.splitlines())


async def lay_out(root: Path, language: str) -> None:
    """Puts the built programs where the page expects them."""
    debug, built = root / "target/debug", root / "target/tutorial"
    debug.mkdir(parents=True)
    (built / "bin").mkdir(parents=True)
    (root / "sdk").symlink_to(REPOSITORY / "sdk")
    (debug / "holdfast").symlink_to(required_path("HOLDFAST_BIN"))
    (debug / "examples").symlink_to(required_path("HOLDFAST_EXAMPLES"))
    if language in ("Gateway", "Python"):
        (built / "bin/python").write_text(f'#!/bin/sh\nexec "{required_path("HOLDFAST_SDK_PYTHON")}" "$@"\n')
        (built / "bin/python").chmod(0o755)
    if language == "Go":
        build = ["build", "-buildvcs=false", "-o", f"{built}/shop", "./examples/tutorial"]
        await output_of("go", "-C", REPOSITORY / "sdk/go/integration", *build)


class Terminal:
    """A shell whose processes all end with it."""

    def __init__(self, root: Path, shell: asyncio.subprocess.Process) -> None:
        self._shell, self._screen = shell, root / "screen"
        self._screen.touch()

    @classmethod
    async def open(cls, root: Path) -> Terminal:
        namespaces = ["--user", "--map-root-user", "--net", "--pid", "--kill-child"]
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HOLDFAST_")}
        environment |= {"no_proxy": "*", "TMPDIR": str(root), "PATH": f"{os.environ['PATH']}:/usr/sbin:/sbin"}
        shell = await asyncio.create_subprocess_exec(
            *["unshare", *namespaces, "bash", "-O", "expand_aliases"],
            cwd=root,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        terminal = cls(root, shell)
        await terminal.run("ip link set lo up", "")
        return terminal

    async def run(self, command: str, shown: str) -> str:
        """Returns what the terminal shows from then on. Fails if a shown line is missing, or the command fails."""
        start = self._screen.stat().st_size

        def printed() -> str:
            return self._screen.read_bytes()[start:].decode()

        async def is_decided() -> bool:
            nonlocal start, status
            if any(text in printed() and text not in shown for text in NOT_YET):
                start = self._screen.stat().st_size
                status = await self._enter(command)
                return False
            # Programs in the background print when they are ready.
            return has_failed() or is_shown(shown, printed())

        def has_failed() -> bool:
            return status != 0 and "curl: (" not in shown

        status = await self._enter(command)
        is_right = await eventually(is_decided, START_LIMIT_S) and not has_failed()
        assert is_right, f"$ {command}\n{printed()}\nexpected:\n{shown}"
        return printed()

    async def close(self) -> None:
        self._shell.kill()
        await self._shell.wait()

    async def _enter(self, command: str) -> int:
        assert self._shell.stdin and self._shell.stdout
        self._shell.stdin.write(f"{{ {command}\n}} >>{self._screen} 2>&1 </dev/null; echo $?\n".encode())
        return int(await asyncio.wait_for(self._shell.stdout.readline(), START_LIMIT_S))


class Tutorial(unittest.IsolatedAsyncioTestCase):
    def test_the_code_is_that_of_the_examples(self) -> None:
        pattern = r"\]\((\.\./\.\./sdk/[^)]+)\)[^\[`]*(?:`[^`]+`[^\[`]*)?```(?!console|sh)\w+\n(.*?)```"
        excerpts = re.findall(pattern, PAGE.read_text(), re.DOTALL)
        self.assertEqual(len(excerpts), len(re.findall(r"```(?!console|sh)\w", PAGE.read_text())))
        for link, excerpt in excerpts:
            source, excerpt = (" ".join(text.split()) for text in ((PAGE.parent / link).read_text(), excerpt))
            for part in excerpt.split("…"):
                self.assertIn(part.strip(), source, link)

    async def test_each_language_charges_once(self) -> None:
        asyncio.get_running_loop().set_debug(False)
        self.assertEqual(FOLD.findall(PAGE.read_text()), LANGUAGES)
        languages = os.environ.get("LANGUAGES", " ".join(LANGUAGES)).split()
        results = await asyncio.gather(*map(self.follow, languages), return_exceptions=True)
        for language, result in zip(languages, results, strict=True):
            with self.subTest(language):
                if result:
                    raise result

    async def follow(self, language: str) -> None:
        text = FOLD.sub(lambda fold: fold[0] if fold[1] == language else "", PAGE.read_text())
        if language == "Java":
            text = text.replace("sdk/java/tutorial/target", str(required_path("HOLDFAST_SDK_JAVA").parent / "tutorial"))
        with tempfile.TemporaryDirectory(prefix="holdfast-tutorial-") as root:
            await lay_out(Path(root), language)
            terminal = await Terminal.open(Path(root))
            try:
                # The README leaves its service running in the background.
                port = re.findall(r"--upstream http://127.0.0.1:(\d+)", (REPOSITORY / "README.md").read_text())[0]
                await terminal.run(f"python3 -u -m http.server --bind 127.0.0.1 {port} &", "Serving HTTP")
                console = re.findall(r"\((http://[^)]+/console/[^)]+)\)", text)[0]
                text = re.sub(r"make dev ARGS='(.*)'", r"target/debug/holdfast dev \1 &", text)
                for command, shown in steps_of(text):
                    await terminal.run(command, shown)
                    if "key list" in command:
                        await terminal.run(f"curl -fsS '{console}'", shown)
                await self.crash_before_the_charge(terminal, text.partition("\n## 4.")[2])
                self.assertRegex(await terminal.run(FORGERY, ""), r"(?m)^(401|500|502)$")
            finally:
                await terminal.close()

    async def crash_before_the_charge(self, terminal: Terminal, steps: str) -> None:
        changes = {"/after": "/before", "order-2": "order-3", "ch_3": "ch_4"}
        for old, new in changes.items():
            steps = steps.replace(old, new)
        *commands, (list_charges, _) = steps_of(steps)
        for command, shown in commands:
            await terminal.run(command, shown)
        await terminal.run("pay ada order-3", '{"charge":"ch_4"} 201')
        references = re.findall(r"ch_\d+ (\S+)", await terminal.run(list_charges, "ch_4"))
        self.assertEqual([each.rpartition("-")[2] for each in references], ["1", "1", "2", "3"])
        self.assertEqual(len(set(references)), 4)
