"""A caller that goes before gRPC cancels its handler is no internal error.

With real sockets this is a race, so the context here fails as gRPC's does.
"""

import asyncio
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from grpc._cython.cygrpc import ExecuteBatchError

from p2pnet.errors import NotFoundError
from p2pnet.net.rpc.methods import Caller, Method, RawRequests, Write
from p2pnet.net.rpc.server import _Dispatcher, _single

pytestmark = pytest.mark.runs_on("asyncio")

SENDS = ("send_initial_metadata", "write", "abort")


def context_failing_from(first: str) -> mock.Mock:
    context = mock.Mock(time_remaining=lambda: None)
    for index, name in enumerate(SENDS):
        error = ExecuteBatchError() if index >= SENDS.index(first) else None
        setattr(context, name, mock.AsyncMock(side_effect=error))
    return context


async def reply_then_refuse(requests: RawRequests, caller: Caller, write: Write) -> None:
    await write(b"reply")
    raise NotFoundError("no such state")


def handler(*, is_unary: bool) -> Any:
    dispatcher = _Dispatcher(None, "")
    dispatcher.methods["test"] = Method(reply_then_refuse, is_unary, 60.0)
    return dispatcher.service(SimpleNamespace(method="test"))


@pytest.mark.parametrize("first", SENDS)
async def test_stream_ends_as_cancelled(first: str, caplog: pytest.LogCaptureFixture) -> None:
    with pytest.raises(asyncio.CancelledError):
        await handler(is_unary=False).stream_stream(_single(b""), context_failing_from(first))
    assert "a handler failed" not in caplog.text


async def test_refused_unary_call_ends_as_cancelled() -> None:
    with pytest.raises(asyncio.CancelledError):
        await handler(is_unary=True).unary_unary(b"", context_failing_from("abort"))
