"""Reads files with credentials, as editors and shells of any system save them. Errors never quote a file."""

import codecs
import contextlib
import errno
import re
import ssl
import tempfile
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path

# The bundle of all public CAs has a quarter of it.
_MAX_PEM_BYTES = 1024 * 1024
_INDENTATION = re.compile(r"^[ \t]+", re.MULTILINE)
# `cat` puts the next file on the line of the last marker if the final newline is missing.
_JOINED_END = re.compile(r"^(-----END [^\r\n-]+-----)[ \t]*(?=\S)", re.MULTILINE)
_SECTION = re.compile(r"^-----BEGIN ([^\r\n-]+)-----[ \t\r]*\n(?:(?!-----).*\n)*-----END \1-----", re.MULTILINE)
_MARKER = re.compile(r"^(?!#).*?-----(?:BEGIN|END)", re.MULTILINE)


def read_text(path: Path, max_bytes: int) -> str:
    """Reads UTF-8, or UTF-16 after its byte order mark. Removes such marks, also those of concatenated files."""
    with path.open("rb") as file:
        raw = file.read(max_bytes + 1)
    if len(raw) > max_bytes:
        raise OSError(errno.EFBIG, f"the file has more than {max_bytes} bytes", str(path))
    is_utf16 = raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE))
    text = raw.decode("utf-16", "replace") if is_utf16 else raw.decode(errors="surrogateescape")
    return text.replace("\ufeff", "")


@dataclass(frozen=True, slots=True)
class Pem:
    """The content of a PEM file, in a form of which OpenSSL skips no section."""

    path: Path
    content: bytes = field(repr=False)

    @classmethod
    def read(cls, path: Path) -> Pem:
        """Raises `OSError` if the file is unreadable, or a section is incomplete."""
        text = _INDENTATION.sub("", read_text(path, _MAX_PEM_BYTES))
        text = _JOINED_END.sub("\\1\n", text)
        if len(_MARKER.findall(text)) != 2 * len(_SECTION.findall(text)):
            raise invalid_pem(f"{path} is not valid PEM: a section is incomplete or damaged")
        return cls(path, text.encode(errors="surrogateescape"))

    @contextlib.contextmanager
    def as_file(self) -> Generator[Path]:
        """`ssl` loads keys only from files. Yields the original if it has this content, else a private copy."""
        try:
            is_same = self.path.is_file() and self.path.read_bytes() == self.content
        except OSError:
            is_same = False
        if is_same:
            yield self.path
            return
        with tempfile.TemporaryDirectory() as folder:
            copy = Path(folder, "copy.pem")
            copy.write_bytes(self.content)
            yield copy


def invalid_pem(message: str) -> ssl.SSLError:
    return ssl.SSLError(ssl.SSL_ERROR_SSL, message)
