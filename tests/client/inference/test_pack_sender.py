"""Rows share packs and prefixes, and survive lost sessions and hosts that are short of memory."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from p2pnet.base.tasks import all_of, cancel_all
from p2pnet.client.inference.pack_sender import FEWER_ROWS_S, LIMIT_S, PackSender
from p2pnet.client.inference.packs import Query
from p2pnet.client.inference.routing import EvictedError, TransientError
from p2pnet.errors import TooLongError, UnreachableError
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED

pytestmark = pytest.mark.runs_on("virtual asyncio")

PACK_TOKENS, CONTEXT, PACK_S = 16, 128, 0.1


class SummingHost:
    """Stands in for a router. It predicts the sum of the tokens so far."""

    def __init__(self, state_bytes=0, tokens_max=CONTEXT, sessions_max=9):
        self.graph = SimpleNamespace(
            name="model", part_tokens=PACK_TOKENS, context_tokens=CONTEXT, inputs=["x"], output="y",
            vnodes=lambda: ["layer"], fixed_bytes=lambda vnode: state_bytes,
            tensor=lambda name: SimpleNamespace(shape=[1 << 20]),
        )  # fmt: skip
        self.routes, self.tokens_max, self.sessions_max = 1, tokens_max, sessions_max
        self.sessions, self.packs, self.error, self.added = {}, [], None, 0

    async def try_once(self, inputs, chunk, after_step):
        await asyncio.sleep(PACK_S)
        tokens, last = inputs["x"][:, 0].tolist(), self.sessions.pop(chunk.session, [])
        cached = sum(each.position + each.tokens for each in chunk.segments)
        assert len(tokens) <= PACK_TOKENS
        assert cached <= CONTEXT
        if self.error:
            raise self.error
        if not last and any(each.position for each in chunk.segments):
            raise EvictedError("evicted")
        if cached > self.tokens_max:
            raise TooLongError("no memory")
        texts, sums = [], []
        for each in chunk.segments:
            before = last[each.source][: each.position] if each.position else []
            assert len(before) == each.position
            texts.append(before + tokens[len(sums) :][: each.tokens])
            sums += np.cumsum(texts[-1])[each.position :].tolist()
        self.sessions = dict([*self.sessions.items(), (chunk.session, texts)][-self.sessions_max :])
        self.packs.append([(each.position, each.tokens) for each in chunk.segments])
        predicted = np.array(sums)[np.array(chunk.targets) != IGNORED] + self.added
        return np.stack([0 * predicted, predicted], axis=1).astype(np.float32)

    async def wait_to_retry(self, patience, error):
        await patience.wait(error)


def doubled(prompt, times):
    """Appends the predicted token several times, and returns the last one."""
    text = list(prompt)
    for _ in range(times):
        ((_, token),) = yield Query.next_token(text)
        text.append(int(token))
    return text[-1]


async def check_rows(sender, count=40, times=3):
    prompts = [[1, 2, 3, *[row] * (1 + row % 5)] for row in range(count)]
    found = await all_of(sender.run(doubled(prompt, times)) for prompt in prompts)
    assert found == [sum(prompt) << times - 1 for prompt in prompts]


async def test_packs_are_full_and_the_common_prefix_is_hardly_repeated():
    host = SummingHost()
    await check_rows(PackSender(host, 0))
    sizes = [sum(tokens for _, tokens in pack) for pack in host.packs]
    assert sizes[:10] == [PACK_TOKENS] * 10
    assert len(host.sessions) == 2
    assert sum(sizes) <= 40 * (3 + 2) + 3 * 7, "only the first packs have the prefix"


@pytest.mark.parametrize(
    ("state_bytes", "together", "start"), [(0, True, 2), (1, True, 0), (0, False, 0)]
)
async def test_a_later_row_reuses_a_prefix(state_bytes, together, start):
    host = SummingHost(state_bytes)
    sender = PackSender(host, 0, together=together)
    assert [await sender.run(doubled([1, 2, last], 2)) for last in (3, 4)] == [12, 14]
    assert host.packs == [[(0, 3)], [(3, 1)], [(start, 3 - start)], [(3, 1)]]


async def test_rows_that_are_not_together_run_alone():
    host = SummingHost()
    await check_rows(PackSender(host, 0, together=False), 5)
    assert ({len(pack) for pack in host.packs}, len(host.sessions)) == ({1}, 1)


async def test_replies_that_outgrow_the_context_take_turns():
    await check_rows(PackSender(SummingHost(), 0), 20, 12)


async def test_each_replica_gets_sessions():
    host = SummingHost()
    host.routes = 3
    await check_rows(PackSender(host, 0))
    assert {session[-1] % 3 for session in host.sessions} == {0, 1, 2}


@pytest.mark.parametrize("limit", [{"tokens_max": 12}, {"sessions_max": 1}])
async def test_a_host_with_little_memory_gets_fewer_rows_for_a_while(limit):
    host = SummingHost(**limit)
    await check_rows(sender := PackSender(host, 0))
    host.tokens_max, host.sessions_max = CONTEXT, 9
    await asyncio.sleep(FEWER_ROWS_S)
    host.packs.clear()
    await check_rows(sender)
    assert max(map(len, host.packs)) > 5


async def test_only_the_row_that_is_too_long_fails():
    sender = PackSender(SummingHost(tokens_max=30), 0)
    rows = (sender.run(doubled([1] * size, 1)) for size in (3, 31, 4, 30))
    first, long, *others = await asyncio.gather(*rows, return_exceptions=True)
    assert (first, type(long), others) == (3, TooLongError, [4, 30])


async def test_rows_go_on_after_an_outage():
    host = SummingHost()
    checked = asyncio.create_task(check_rows(PackSender(host, 0)))
    await asyncio.sleep(3.5 * PACK_S)
    host.error = TransientError("down")
    await asyncio.sleep(LIMIT_S / 2)
    host.error = None
    await checked


@pytest.mark.parametrize("fault", [{"error": TransientError("down")}, {"added": 1 << 20}])
async def test_all_rows_fail_in_time_if_a_host_is_down_or_predicts_no_token(fault):
    vars(host := SummingHost()).update(fault)
    sender = PackSender(host, 0)
    async with asyncio.timeout(LIMIT_S + 10):
        rows = (sender.run(doubled([1] * 5, 1)) for _ in range(20))
        found = await asyncio.gather(*rows, return_exceptions=True)
    assert {type(error) for error in found} == {UnreachableError}


async def test_cancelled_rows_are_dropped_and_leave_no_task():
    host, before = SummingHost(), asyncio.all_tasks()
    sender = PackSender(host, 0)
    rows = [asyncio.create_task(sender.run(doubled([row] * 5, 3))) for row in range(30)]
    await asyncio.sleep(1.5 * PACK_S)
    await cancel_all(rows[2:])
    assert await rows[1] == 20
    assert len(host.packs) <= 5
    rows = [asyncio.create_task(sender.run(doubled([1], 3)))]
    await asyncio.sleep(PACK_S / 2)
    await cancel_all(rows)
    assert asyncio.all_tasks() == before
    await check_rows(sender)
