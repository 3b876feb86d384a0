"""Access tokens and TLS settings. Both follow changes of their files. A token appears in no `repr` and no error."""

import contextlib
import os
import re
import ssl
import time
from pathlib import Path

from ._core.runtime import surroundings
from ._io.files import Pem, invalid_pem, read_text
from ._redaction import without_locals

__all__ = ["AccessToken", "Tls"]

type FilePath = str | os.PathLike[str]

_TOKEN = re.compile(r"hfat_[\w-]{43}|e[wy][\w-]+\.[\w-]+\.[\w-]{86,}", re.ASCII)
_MAX_TOKEN_FILE_BYTES = 16384
_RELOAD_PERIOD = 1.0


class AccessToken:
    """A token from `holdfast ctl token create`, or a JWT. Raises `ValueError` if the text is not one."""

    @without_locals
    def __init__(self, token: str) -> None:
        self._token = ""
        self._file: Path | None = None
        self._read_at = time.monotonic()
        self.replace(token)

    @classmethod
    @without_locals
    def from_file(cls, path: FilePath) -> AccessToken:
        """Reads a token, and again at most every second. While the file is invalid, the last token stays in use."""
        if _TOKEN.fullmatch(os.fspath(path).strip()):
            raise ValueError("expected the path of a file, and found a token: write the token to a file")
        file = Path(path).absolute()
        token = cls(_read_token(file))
        # A pipe can be read only once.
        token._file = file if file.is_file() else None
        return token

    @without_locals
    def replace(self, token: str) -> None:
        """Uses another token for all later calls, for example from a secret manager."""
        if not _TOKEN.fullmatch(token.strip()):
            raise ValueError("the text is not an access token: expected hfat_ and 43 more characters, or a JWT")
        self._token = token.strip()

    def reload(self) -> str | None:
        """Reads the file now, if the token is from one. Returns why the previous token stays in use, if so."""
        self._read_at = time.monotonic()
        try:
            if self._file is not None:
                self._token = _read_token(self._file)
        except (OSError, ValueError) as error:
            return str(error)
        return None

    def header(self) -> str:
        """Returns the value of `Authorization`."""
        if time.monotonic() - self._read_at >= _RELOAD_PERIOD:
            self.reload()
        return f"Bearer {self._token}"


class Tls:
    """TLS settings. Raises `OSError` if a file is unreadable or invalid.

    Changed files are used for new connections after a second. While they are invalid, the last valid ones stay in use.

    Args:
        ca_file: PEM file with the CAs that sign the certificates of nodes. Default: the CAs of the system.
        certificate_files: PEM files of a client certificate and its key.
        server_name: The name that every node's certificate must have. Default: the host of each address.
    """

    @without_locals
    def __init__(
        self,
        *,
        ca_file: FilePath | None = None,
        certificate_files: tuple[FilePath, FilePath] | None = None,
        server_name: str | None = None,
    ) -> None:
        self.server_name = server_name
        self._ca_file = None if ca_file is None else Path(ca_file).absolute()
        self._certificate_files = [Path(file).absolute() for file in certificate_files or ()]
        self._read_at = time.monotonic()
        self._contents = self._read()
        self._context = self._load(self._contents)
        self._loaded_in = surroundings()

    def context(self) -> ssl.SSLContext:
        """Returns the context for a new connection: within a process, the same object until a file changes."""
        if (current := surroundings()) != self._loaded_in:
            # A context from before gevent's patching makes sockets of the wrong class.
            with contextlib.suppress(OSError):
                self._context = self._load(self._contents)
            self._loaded_in = current
        if time.monotonic() - self._read_at >= _RELOAD_PERIOD:
            self._read_at = time.monotonic()
            # A rotation writes the certificate and its key one after the other.
            with contextlib.suppress(OSError):
                if (contents := self._read()) != self._contents:
                    self._context, self._contents = self._load(contents), contents
        return self._context

    def _read(self) -> list[Pem]:
        return [Pem.read(file) for file in (self._ca_file, *self._certificate_files) if file is not None]

    def _load(self, contents: list[Pem]) -> ssl.SSLContext:
        with contextlib.ExitStack() as copies:
            files, blamed = [copies.enter_context(pem.as_file()) for pem in contents], [self._ca_file]
            try:
                context = ssl.create_default_context(cafile=files[0] if self._ca_file else None)
                if blamed := self._certificate_files:
                    # Without a password, OpenSSL would ask on the terminal for that of an encrypted key.
                    context.load_cert_chain(files[-2], files[-1], password="")
            except ssl.SSLError as error:
                raise invalid_pem(f"{' with '.join(map(str, blamed))} cannot be used: {error}") from error
        return context


def _read_token(path: Path) -> str:
    text = read_text(path, _MAX_TOKEN_FILE_BYTES).strip()
    if not _TOKEN.fullmatch(text):
        raise ValueError(f"{path} must hold one access token and nothing else: hfat_ and 43 more characters, or a JWT")
    return text
