"""The commands of the deploy guides."""

import re

from support import REPOSITORY

LOGIN = "source payments/operator/env\n"
READY = "curl -fs --retry 120 --retry-delay 1 --retry-all-errors http://127.0.0.1:7402/readyz"


def shell_blocks(page: str) -> list[str]:
    return re.findall(r"```sh\n(.*?)```", (REPOSITORY / "docs" / page).read_text(), re.DOTALL)
