"""The gateway's TLS contexts, which can be reloaded from their files while it runs."""

from __future__ import annotations

import ssl
from collections.abc import Callable
from typing import Any, Self


class ReloadableContext(ssl.SSLContext):
    """Stands in for the context that ``load`` has returned last. Open connections keep theirs.

    ``load`` raises ``ValueError`` if a file is unusable, and so do this class and :meth:`reload`.
    """

    _load: Callable[[], ssl.SSLContext]
    _current: ssl.SSLContext

    def __new__(cls, load: Callable[[], ssl.SSLContext]) -> Self:
        """Load the first context."""
        current = load()
        self = super().__new__(cls, current.protocol)
        self._load, self._current = load, current
        return self

    def reload(self) -> None:
        """Read the files again. After an error, the previous context remains in use."""
        self._current = self._load()

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Begin a connection with the current context."""
        return self._current.wrap_bio(*args, **kwargs)
