"""Starts a server for the conformance suite: `serve.py fastapi|starlette|flask|django CONFIG`."""

import json
import logging
import sys
from pathlib import Path

# Keeps bytecode out of the source tree.
sys.pycache_prefix = str(Path(sys.prefix, "pycache"))


def main() -> None:
    target, config = sys.argv[1], json.loads(Path(sys.argv[2]).read_text())
    logging.basicConfig(level=logging.WARNING)
    if target in ("fastapi", "starlette"):
        from asgi_server import serve
    elif target == "flask":
        from flask_server import serve
    elif target == "django":
        from django_server import serve
    else:
        sys.exit(f"unknown target {target}: name fastapi, starlette, flask or django")
    serve(target, config)


if __name__ == "__main__":
    main()
