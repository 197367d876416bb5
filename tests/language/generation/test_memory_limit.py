"""Hosted VNodes, kernels and KV caches together stay within a node's `--memory`."""

from __future__ import annotations

import asyncio
from itertools import cycle
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from chat_models import ALTERNATING, ScriptedReplyModel
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from scripted_model import config
from tiny_language import CONTEXT, language_graph, plain_greedy

from p2pnet.base.tasks import all_of
from p2pnet.client import submission
from p2pnet.client.inference.pack_sender import PackSender
from p2pnet.client.inference.packs import Query
from p2pnet.client.inference.routing import OUTPUT_TIMEOUT_S, InferenceRouter
from p2pnet.data.corpora import decode, encode
from p2pnet.errors import P2PNetError, TooLongError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import LONGEST, growth_bytes, host_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.graph.training_mode import TOKEN_STEP
from p2pnet.language.generation.generator import TextGenerator
from p2pnet.language.generation.prefill_decode import REDUCED_S, TEXTS_MAX, KVCacheBudget
from p2pnet.language.models.families import design
from p2pnet.language.text.tokenizer import ByteTokenizer
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.placer import place
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.inference.batching import RunBatch
from p2pnet.vnode.inference.inference_shell import Inference
from p2pnet.vnode.inference.sampling import Sampling
from p2pnet.vnode.inference.sessions import ACTIVE_S, SESSION_IDLE_S

pytestmark = pytest.mark.runs_on("virtual asyncio")

MIB = 1 << 20
LM = language_graph(trainable=False, context=CONTEXT)


def size_of(graph: CompiledGraph) -> int:
    return host_bytes(graph)


async def hosting_the_model(
    swarm: MemorySwarm, spare_bytes: int, graph: CompiledGraph = LM
) -> TextGenerator:
    swarm.add("a", memory_limit_bytes=size_of(graph) + spare_bytes)
    session = MemorySession(swarm)
    network = await submission.submit(session, graph, keypair_of("owner"), {}, swarm["a"].peer_id)
    return TextGenerator(InferenceRouter(session, network, graph), ByteTokenizer(), together=True)


async def check_answer(writer: TextGenerator, prompt: str) -> None:
    pieces = writer.write(encode(prompt).tolist(), Sampling(tokens=6, temperature=0))
    found = "".join([piece.text async for piece in pieces])
    assert found == decode(np.array(plain_greedy(encode(prompt), 6)))


@pytest.mark.more
async def test_kernels_stay_reserved_and_captured_graphs_do_not(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "") as swarm:
        await check_answer(await hosting_the_model(swarm, 200 * MIB), "Ab ovo")
        host = swarm["a"].host
        assert host.usage.memory_bytes == size_of(LM) + 100 * MIB
        assert host._memory.used_bytes > host.usage.memory_bytes, "a graph was captured"
        swarm["a"].loop.enter(host.drop_all)
        await asyncio.sleep(0.1)
        assert host._memory.used_bytes == host.usage.memory_bytes == 100 * MIB


@pytest.mark.more
async def test_full_host_serves_without_kernels_and_warns(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A host accepts whatever fits by an orchestrator's accounting, of any version."""
    monkeypatch.setattr("p2pnet.compute.weights.quantized_kernels.has_kernels", pytest.fail)
    async with MemorySwarm(tmp_path, "") as swarm:
        writer = await hosting_the_model(swarm, 0)
        await asyncio.gather(
            *(check_answer(writer, prompt) for prompt in ("Ab ovo", "Ad mala", "Et"))
        )
        assert not swarm.emitted("refused")
        assert swarm["a"].host.usage.memory_bytes == size_of(LM)
    assert "raise --memory by 100.0 MiB" in caplog.text


@pytest.mark.more
async def test_long_prompts_on_a_full_host_do_not_evict_each_other_forever(tmp_path: Path) -> None:
    in_parts = {"tokens": {"shape": [2], "dtype": "int64"}}
    graph = language_graph(trainable=False, context=CONTEXT, inputs=in_parts)
    async with MemorySwarm(tmp_path, "") as swarm:
        writer = await hosting_the_model(swarm, 0, graph)
        async with asyncio.timeout(3):
            await asyncio.gather(
                check_answer(writer, "Ab ovo us"), check_answer(writer, "Ad mala v")
            )


@pytest.mark.more
@pytest.mark.parametrize("spare_bytes", [0, 200 * MIB])
async def test_packs_fit_the_host_and_a_chat_goes_before_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spare_bytes: int
) -> None:
    prompts, compute = [encode(f"{row:03}") for row in range(30)], Inference._continue_pack
    sizes = []

    async def slowly(self: Inference, run: RunBatch, *others: Any) -> Any:
        await asyncio.sleep(1)
        if isinstance(found := await compute(self, run, *others), dict):
            sizes.append(len(run.parts[0].where.common.segments))
        assert self.memory.used_bytes <= size_of(LM) + spare_bytes
        return found

    def next_token(prompt: Any) -> Any:
        ((_, token),) = yield Query.next_token(prompt)
        return [token]

    monkeypatch.setattr(Inference, "_continue_pack", slowly)
    async with MemorySwarm(tmp_path, "") as swarm:
        writer = await hosting_the_model(swarm, spare_bytes)
        sender = PackSender(writer._router, 0)
        rows = asyncio.create_task(all_of(sender.run(next_token(each)) for each in prompts))
        await asyncio.sleep(1.5)
        async with asyncio.timeout(0.4):
            await check_answer(writer, "Ab ovo")
        assert await rows == [plain_greedy(prompt, 1) for prompt in prompts]
    assert (max(sizes) > 1) == bool(spare_bytes)


async def test_after_an_eviction_newer_sequences_wait_for_older_ones() -> None:
    room = KVCacheBudget(tokens_max=100, tokens_min=10)
    for text in ("older", "newer"):
        await room.reserve(text, 8)
    assert not await room.evicted("older")
    waiting = asyncio.create_task(room.evicted("newer"))
    assert not (await asyncio.wait([waiting], timeout=1))[0]
    room.release("older")
    assert await waiting
    room.release("newer")
    await room.reserve("later", 8)
    await asyncio.sleep(REDUCED_S)
    async with asyncio.timeout(1):
        await room.reserve("third", 80)


async def test_the_budget_stays_reduced_until_a_slow_host_has_ended_those_sequences() -> None:
    room = KVCacheBudget(tokens_max=100, tokens_min=10)
    for text in ("older", "newer"):
        await room.reserve(text, 8)
    await room.evicted("older")
    await asyncio.sleep(2 * REDUCED_S)
    waiting = asyncio.create_task(room.reserve("newer", 9))
    assert not (await asyncio.wait([waiting], timeout=1))[0]
    room.release("older")
    await waiting


@pytest.mark.more
@pytest.mark.parametrize("clients", [1, 3])
async def test_a_decode_step_waits_for_slow_prefills_and_keeps_its_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, clients: int
) -> None:
    """Each timeout would cause another prefill, and that the next timeout."""
    prompts, prefills, compute = ("Ab ovo", "Ad mala", "Et tu"), [], Inference._continue

    async def slowly(self: Inference, run: RunBatch, *others: Any) -> Any:
        if run.parts[0].where.common.position == 0:
            prefills.append(run)
            await asyncio.sleep(0.6 * OUTPUT_TIMEOUT_S)
        return await compute(self, run, *others)

    monkeypatch.setattr(Inference, "_continue", slowly)
    async with MemorySwarm(tmp_path, "") as swarm:
        writer = await hosting_the_model(swarm, 200 * MIB)
        session, network = writer._router._session, writer._router._network
        routers = [InferenceRouter(session, network, LM) for _ in range(clients)]
        writers = [TextGenerator(router, ByteTokenizer(), together=True) for router in routers]
        await all_of(map(check_answer, cycle(writers), prompts))
    assert len(prefills) == len(prompts)


@pytest.mark.parametrize("kind", ["embed", "score"])
async def test_texts_that_are_cancelled_while_they_wait_free_their_memory(kind: str) -> None:
    model = ScriptedReplyModel(ALTERNATING)
    model.computes.clear()
    work = (
        model.embed([1, 2]) if kind == "embed" else model.score([1, 2], 1)
        for _ in range(2 * TEXTS_MAX)
    )
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(all_of(work), 1)
    model.computes.set()
    assert len(await asyncio.wait_for(model.score([1, 2], 1), 1)) == 2


@pytest.mark.parametrize("spare_bytes", [0, MIB])
@pytest.mark.more
async def test_packed_network_takes_free_memory_for_a_long_text_or_says_why_not(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, spare_bytes: int
) -> None:
    monkeypatch.setattr("p2pnet.graph.training_mode.Packed.kv_cache_bytes", lambda *_: 0)
    async with MemorySwarm(tmp_path, "") as swarm:
        graph = language_graph(max_length=CONTEXT, context=CONTEXT)
        writer = await hosting_the_model(swarm, spare_bytes, graph)
        if not spare_bytes:
            with pytest.raises(P2PNetError, match="lacks the memory for a text of 6 tokens"):
                await check_answer(writer, "Ab ovo")
            return
        await check_answer(writer, "Ab ovo")
        memory = swarm["a"].host._memory
        await asyncio.sleep(ACTIVE_S + 1)
        assert memory.used_bytes > memory.pinned_bytes
        await asyncio.sleep(SESSION_IDLE_S + 1)
        assert memory.used_bytes == memory.pinned_bytes


@pytest.mark.more
async def test_a_chat_reserves_as_it_grows_and_keeps_that_until_it_ends(tmp_path: Path) -> None:
    spec = design(config(vocab_size=256, num_hidden_layers=1, max_position_embeddings=8192)).spec
    graph = load_spec({**spec, "name": "long"})
    growth = growth_bytes(graph, graph.vnodes(), 2 * TOKEN_STEP)
    async with MemorySwarm(tmp_path, "") as swarm:
        writer = await hosting_the_model(swarm, growth, graph)
        memory = swarm["a"].host._memory

        async def reply(prompt_tokens: int, token: int = 65) -> list[str]:
            pieces = writer.write([token] * prompt_tokens, Sampling(tokens=6, temperature=0))
            return [piece.text async for piece in pieces]

        short = await reply(TOKEN_STEP // 2)
        assert memory.pinned_bytes == size_of(graph)
        await reply(TOKEN_STEP - 3)
        assert memory.pinned_bytes == size_of(graph) + growth
        assert not memory.reserve(Use.HOSTED, "later", 1)

        with pytest.raises(TooLongError, match=r"lacks the memory for a text of 5\d\d tokens"):
            await reply(2 * TOKEN_STEP - 3)
        assert await reply(TOKEN_STEP // 2) == short
        async with asyncio.timeout(10):  # they fit only one after the other
            await all_of(reply(400, token) for token in range(4))

        await asyncio.sleep(ACTIVE_S + 1)
        assert memory.reserve(Use.HOSTED, "later", growth)
        memory.check()


def test_a_model_is_split_if_that_leaves_room_for_its_whole_context() -> None:
    spec = design(config(num_hidden_layers=4, max_position_embeddings=1 << 17)).spec
    graph = load_spec({**spec, "name": "long"})
    for share, used in ((1.0, 1), (0.7, 2), (0.3, 1)):
        free_bytes = int(share * host_bytes(graph, tokens=LONGEST))
        hosts = [HostView(name, 1, free_bytes, 10) for name in "ab"]
        assert len(set(place(graph, hosts).values())) == used
