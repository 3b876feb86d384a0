"""Builds the image and runs containers, with podman and without a daemon."""

import secrets
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from support import REPOSITORY
from support.needs import need_program, need_root
from support.processes import run

PODMAN = ["podman", "--runtime", "runc"]
# The default limits of podman are above the hard limits of some machines.
RUN = [*PODMAN, "run", "--rm", "--pull=never", "--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096"]


@contextmanager
def built_image(binary: Path) -> Generator[str]:
    """Yields the name of a new image. Removes it afterwards, with its containers."""
    need_root()
    need_program("podman")
    need_program("runc")
    name = f"localhost/holdfast-test:{secrets.token_hex(4)}"
    run([REPOSITORY / "scripts/image", binary, name], seconds=600)
    try:
        yield name
    finally:
        # Equal builds share one image: `--force` would also remove the containers of its other names.
        for line in run([*PODMAN, "ps", "--all", "--format={{.ID}} {{.Image}}"]).stdout.splitlines():
            container, image = line.split()
            if image == name:
                run([*PODMAN, "rm", "--force", "--time=0", container], check=False)
        run([*PODMAN, "rmi", name], check=False)
