"""Calls to external experts through attached gateways, and their limits."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import Any

import numpy as np
import pytest

from p2pnet.errors import (
    MalformedError,
    RefusedError,
    RemoteError,
    ResourceError,
    UnreachableError,
    UsageError,
)
from p2pnet.hivemind import gateway_calls as calls
from p2pnet.hivemind.gateway_calls import AttachedGateways
from p2pnet.hops.tensors import Array, pack_inline, unpack_inline
from p2pnet.v1 import common_pb2, control_pb2

pytestmark = pytest.mark.runs_on("virtual asyncio")

KIND = "hivemind"
X = np.arange(6, dtype=np.float32).reshape(2, 3)


def answer_to(call: control_pb2.GatewayCall, attached: bytes, **fields: Any) -> Any:
    return control_pb2.GatewayAnswer(attached=attached, id=call.id, **fields)


def begin(gateways: AttachedGateways) -> asyncio.Future[list[Array]]:
    return asyncio.ensure_future(gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=9.0))


async def test_tensors_make_a_round_trip() -> None:
    reported: list[tuple[str, ...]] = []

    gateways = AttachedGateways(reported.append)
    async with aclosing(gateways.attach(KIND)) as stream:
        attached = (await anext(stream)).attached
        assert gateways.kinds() == (KIND,)
        asking = asyncio.ensure_future(
            gateways.call(KIND, "ffn.0", [X, X * 2], backward=True, timeout_s=3.0)
        )
        call = await anext(stream)
        assert (call.expert, call.backward, call.timeout_ms) == ("ffn.0", True, 3000)
        given: list[Array] = [unpack_inline(tensor) for tensor in call.tensors]
        np.testing.assert_array_equal(given[1], X * 2)
        gateways.answer(answer_to(call, attached, tensors=[pack_inline(given[0] + 1)]))
        [found] = await asking
        np.testing.assert_array_equal(found, X + 1)
    assert reported == [(KIND,), ()]


@pytest.mark.parametrize(
    ("refusal", "error"),
    [
        (common_pb2.REFUSAL_CODE_BAD_REQUEST, MalformedError),
        (common_pb2.REFUSAL_CODE_TOO_LARGE, MalformedError),
        (common_pb2.REFUSAL_CODE_FAILED, RefusedError),
        (common_pb2.REFUSAL_CODE_STATE_LOST, RefusedError),
    ],
)
async def test_a_refusal_is_an_error(
    refusal: common_pb2.RefusalCode, error: type[RemoteError]
) -> None:
    gateways = AttachedGateways()
    async with aclosing(gateways.attach(KIND)) as stream:
        attached = (await anext(stream)).attached
        asking = asyncio.ensure_future(
            gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=3.0)
        )
        call = await anext(stream)
        no = common_pb2.Refusal(code=refusal, detail="never")
        gateways.answer(answer_to(call, attached, refusal=no))
        with pytest.raises(error, match="never") as raised:
            await asking
        # An external refusal must not be mistaken for a report about our own states.
        assert getattr(raised.value, "code", 0) != common_pb2.REFUSAL_CODE_STATE_LOST


async def test_an_invalid_reply_is_not_the_callers_fault() -> None:
    gateways = AttachedGateways()
    async with aclosing(gateways.attach(KIND)) as stream:
        attached = (await anext(stream)).attached
        asking = asyncio.ensure_future(
            gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=3.0)
        )
        call = await anext(stream)
        broken = pack_inline(X)
        broken.payload = b"short"
        gateways.answer(answer_to(call, attached, tensors=[broken]))
        with pytest.raises(RefusedError, match="an invalid tensor"):
            await asking


async def test_calls_fail_if_the_gateway_is_silent_or_detaches() -> None:
    gateways = AttachedGateways()
    loop = asyncio.get_running_loop()
    with pytest.raises(UnreachableError, match="no gateway to hivemind is attached"):
        await gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=3.0)
    async with aclosing(gateways.attach(KIND)) as stream:
        await anext(stream)
        before = loop.time()
        with pytest.raises(UnreachableError, match="not answer in time"):
            await gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=3.0)
        assert loop.time() - before == pytest.approx(3.0)
        asking = asyncio.ensure_future(
            gateways.call(KIND, "ffn.0", [X], backward=False, timeout_s=3.0)
        )
        await anext(stream)
    with pytest.raises(UnreachableError, match="was disconnected"):
        await asking
    assert loop.time() - before == pytest.approx(3.0)


async def test_abandoned_calls_free_their_slots() -> None:
    gateways = AttachedGateways()
    async with aclosing(gateways.attach(KIND)) as stream:
        await anext(stream)
        asking = [begin(gateways) for _ in range(calls.PENDING_CALLS_MAX)]
        await asyncio.sleep(1)
        with pytest.raises(ResourceError, match="too many pending calls"):
            await begin(gateways)
        asking[0].cancel()
        await asyncio.sleep(1)
        asking.append(begin(gateways))
        await asyncio.sleep(1)
        assert not asking[-1].done()
        for one in asking:
            one.cancel()
        await asyncio.gather(*asking, return_exceptions=True)


async def test_an_oversized_call_is_the_callers_fault() -> None:
    large = np.zeros((calls.CALL_BYTES_MAX // 4 + 1,), np.float32)
    with pytest.raises(MalformedError, match="smaller batches"):
        await AttachedGateways().call(KIND, "ffn.0", [large], backward=False, timeout_s=3.0)


async def test_unknown_gateway_kinds_are_refused() -> None:
    gateways = AttachedGateways()
    with pytest.raises(UsageError, match="lead to hivemind, not to 'petals'"):
        await anext(gateways.attach("petals"))
    assert gateways.kinds() == ()


async def test_the_least_busy_gateway_is_called_and_only_it_may_answer() -> None:
    gateways = AttachedGateways()
    async with aclosing(gateways.attach(KIND)) as one, aclosing(gateways.attach(KIND)) as other:
        tokens = [(await anext(stream)).attached for stream in (one, other)]
        asking = [begin(gateways) for _ in range(3)]
        sent = [await anext(stream) for stream in (one, other, one)]
        assert [call.id for call in sent] == [1, 2, 3]
        wrong_result = pack_inline(X * 0)
        for token in (tokens[1], b"another"):
            gateways.answer(answer_to(sent[0], token, tensors=[wrong_result]))
        for call, token in zip(sent, (tokens[0], tokens[1], tokens[0]), strict=True):
            gateways.answer(answer_to(call, token, tensors=[pack_inline(X)]))
            gateways.answer(answer_to(call, token, tensors=[wrong_result]))  # the first counts
        for [found] in await asyncio.gather(*asking):
            np.testing.assert_array_equal(found, X)


async def test_a_detaching_gateway_fails_only_its_own_calls() -> None:
    reported: list[tuple[str, ...]] = []
    gateways = AttachedGateways(reported.append)
    async with aclosing(gateways.attach(KIND)) as one:
        token = (await anext(one)).attached
        async with aclosing(gateways.attach(KIND)) as other:
            await anext(other)
            asking = [begin(gateways) for _ in range(2)]
            call = await anext(one)
        with pytest.raises(UnreachableError, match="was disconnected"):
            await asking[1]
        gateways.answer(answer_to(call, token, tensors=[pack_inline(X)]))
        await asking[0]
        assert reported == [(KIND,)]


async def test_gateways_have_a_limit() -> None:
    gateways = AttachedGateways()
    streams = [gateways.attach(KIND) for _ in range(calls.GATEWAYS_MAX)]
    for stream in streams:
        await anext(stream)
    with pytest.raises(UsageError, match="attached to this node already"):
        await anext(gateways.attach(KIND))
    for stream in streams:
        await stream.aclose()


async def test_the_bytes_of_pending_calls_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(calls, "PENDING_BYTES_MAX", 2 * X.nbytes)
    gateways = AttachedGateways()
    async with aclosing(gateways.attach(KIND)) as stream:
        await anext(stream)
        asking = [begin(gateways) for _ in range(3)]
        with pytest.raises(ResourceError, match="too many pending calls"):
            await asking[2]
    for one in asking[:2]:
        with pytest.raises(UnreachableError, match="was disconnected"):
            await one
