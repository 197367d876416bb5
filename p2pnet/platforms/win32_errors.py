"""Makes pywin32 raise the same exceptions as the standard library."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def os_errors(path: object = None) -> Iterator[None]:
    """Raises a failed Windows call as the matching subclass of OSError. Only for Windows."""
    import pywintypes

    try:
        yield
    except pywintypes.error as error:
        name = None if path is None else str(path)
        raise OSError(0, error.strerror.rstrip("."), name, error.winerror) from None
