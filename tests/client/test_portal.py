"""Callbacks from the event loop into the caller's thread."""

from __future__ import annotations

import pytest

from p2pnet.client.api import Portal
from p2pnet.net.bridge import AsyncioThread


def test_stop_iteration_in_a_callback_is_an_error_not_a_hang() -> None:
    with AsyncioThread() as thread:
        portal = Portal(thread)
        with pytest.raises(RuntimeError, match="a callback raised StopIteration"):
            portal.run(portal.call, next, iter(()))
