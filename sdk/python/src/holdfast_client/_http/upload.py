"""Follows how the application reads the part of a request's body that was not buffered."""

import hashlib


class Upload:
    """The adapter updates it after each read of the application.

    Attributes:
        is_broken: A read has failed, and no later one has returned bytes.
        sha256: The digest of a body that is longer than what the store compares, once it was read to its end.
    """

    def __init__(self) -> None:
        self.is_broken = False
        self.sha256: str | None = None
        self._hash = None

    def begin(self, buffered: bytes | bytearray, *, is_whole: bool) -> None:
        """The body is long, so all of it is hashed."""
        self._hash = hashlib.sha256(buffered)
        self.receive(b"", is_last=is_whole)

    def receive(self, chunk: bytes, *, is_last: bool) -> None:
        if self._hash:
            self._hash.update(chunk)
            if is_last:
                self.sha256, self._hash = self._hash.hexdigest(), None
