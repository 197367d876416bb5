"""Callbacks from the event loop into the caller's thread."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from unittest.mock import AsyncMock, Mock

import pytest

from p2pnet import Network
from p2pnet.api.blocking import streaming
from p2pnet.api.portal import Portal
from p2pnet.base.asyncio_thread import AsyncioThread


def test_stop_iteration_in_a_callback_is_an_error_not_a_hang() -> None:
    with AsyncioThread() as thread:
        portal = Portal(thread)
        with pytest.raises(RuntimeError, match="a callback raised StopIteration"):
            portal.run(portal.call, next, iter(()))


def test_an_unfinished_stream_ends_quietly_after_its_client() -> None:
    """As in `p2pnet chat | head`, where an error keeps the stream until the client is closed."""
    ended = []

    async def count(_: object) -> AsyncGenerator[int, None]:
        try:
            yield 1
        finally:
            ended.append(True)

    with AsyncioThread() as thread:
        stream = streaming(count)(Mock(_wait=lambda coro: thread.run(coro, None)))
        assert next(stream) == 1
    stream.close()
    assert ended


@pytest.mark.parametrize("given", ["corpus", None])
def test_blocking_train_leaves_stored_data_to_rounds_and_communities(given: str | None) -> None:
    twin = AsyncMock()
    with AsyncioThread() as thread:
        Network(Mock(thread=thread), twin).train(given)
    assert twin.train.call_args.args == (given,)
