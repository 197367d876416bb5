"""Generated text matches plain torch, also when hosts fail and sessions are lost."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import PendingCall, keypair_of
from small_network import small_graph
from small_network import submit as submit_small
from tiny_language import CONTEXT, language_graph, plain_greedy, plain_logits

from p2pnet.client import submission
from p2pnet.client.inference.routing import (
    LONG_AT_ONCE,
    InferenceRouter,
    TokenChunk,
    TransientError,
)
from p2pnet.client.networks import NetworkInfo
from p2pnet.compute.preemption import IS_URGENT
from p2pnet.data.corpora import decode, encode, sample_token
from p2pnet.errors import RefusedError, UnreachableError, UsageError
from p2pnet.graph.memory import host_bytes
from p2pnet.language.generation import speculative_decoding
from p2pnet.language.generation.generator import BEGINNING, TextGenerator
from p2pnet.language.text.tokenizer import ByteTokenizer
from p2pnet.records.manifest import Terms
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.inference import batching, inference_shell
from p2pnet.vnode.inference.decoder import Decoder
from p2pnet.vnode.inference.sampling import Sampler, Sampling

pytestmark = pytest.mark.runs_on("virtual asyncio")

GRAPH = language_graph()
PROMPT = "Ab ovo"


@pytest.fixture(autouse=True)
def two_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the number of tokens that a host samples per round trip independent of timing."""
    monkeypatch.setattr(
        speculative_decoding.HostSampling, "size", lambda self, alone_s: (1, math.inf)
    )
    monkeypatch.setattr(inference_shell, "GENERATION_S", math.inf)


def generate(router: InferenceRouter, prompt: str, **options: Any) -> AsyncGenerator[str, None]:
    writer = TextGenerator(router, ByteTokenizer())
    sampling = Sampling(**{"tokens": 100, "temperature": 1.0, "top_k": 0, "seed": 0, **options})
    return writer.text(writer.tokenizer.encode(prompt or BEGINNING), sampling, endless=True)


async def submit(swarm: MemorySwarm, **terms: Any) -> tuple[MemorySession, NetworkInfo]:
    session = MemorySession(swarm)
    network = await submission.submit(
        session, GRAPH, keypair_of("owner"), {}, swarm["a"].peer_id, **terms
    )
    return session, network


async def greedy(session: MemorySession, network: NetworkInfo, tokens: int) -> str:
    pieces = generate(
        InferenceRouter(session, network, GRAPH), PROMPT, tokens=tokens, temperature=0
    )
    return "".join([piece async for piece in pieces])


def reference_text(tokens: int) -> str:
    return decode(np.array(plain_greedy(encode(PROMPT), tokens)))


def parts(swarm: MemorySwarm) -> list[Any]:
    """The requests that clients sent."""
    return [
        call.request
        for call in swarm.sent_calls
        if call.method == "VNode/Forward" and call.source not in swarm.nodes
    ]


@pytest.mark.parametrize(("hosts", "places"), [(1, [6, 7, 9, 11, 13]), (3, range(6, 15))])
async def test_tokens_match_torch_without_a_kv_cache(
    tmp_path: Path, hosts: int, places: Any
) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, network = await submit(swarm, terms=Terms(hosts_min=hosts))
        assert await greedy(session, network, 10) == reference_text(10)
        fed = [
            (request.position, request.tensor.shape[1])
            for request in parts(swarm)
            if request.source == "tokens"
        ]
        assert fed == [(0, 6), *((n, 1) for n in places)]
        assert len({request.session for request in parts(swarm)}) == 1


@pytest.mark.parametrize("together", [False, True])
@pytest.mark.medium
async def test_host_samples_the_same_tokens_as_the_client(tmp_path: Path, together: bool) -> None:
    """Covers a full context and a lost session too."""
    sampling = Sampling(tokens=3 * CONTEXT, top_p=0.9, repetition=1.2, frequency=0.3, seed=5)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)

        async def text() -> tuple[str, int]:
            before = len(parts(swarm))
            writer = TextGenerator(
                InferenceRouter(session, network, GRAPH), ByteTokenizer(), together=together
            )
            pieces = writer.text(encode(PROMPT).tolist(), sampling, endless=True)
            return "".join([piece async for piece in pieces]), len(parts(swarm)) - before

        def lose(call: PendingCall) -> None:
            if call.method == "VNode/Forward" and call.request.position == 9:
                call.request.session = b"another"

        def sample_here(call: PendingCall) -> None:
            if call.method == "VNode/Forward":
                call.request.ClearField("generation")

        written, few = await text()
        swarm.before.append(lose)
        restarted, more = await text()
        swarm.before[-1] = sample_here
        chosen, many = await text()
    assert written == restarted == chosen
    assert few < more < many == 3 * CONTEXT


async def test_host_stops_generating_for_another_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batching.BatchScheduler, "is_wanted", True)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        assert await greedy(session, network, 10) == reference_text(10)
        assert len(parts(swarm)) == 10


@pytest.mark.parametrize("tokens", [[], [256], [-1], [1, 2]])
async def test_invalid_tokens_from_a_host_are_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tokens: list[int]
) -> None:
    monkeypatch.setattr(Decoder, "_generate", lambda *given: [np.array([tokens], np.int64)])
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        part = TokenChunk(b"session", 0, generation=Sampler(Sampling()).to_proto(1))
        with pytest.raises(TransientError):
            await InferenceRouter(session, network, GRAPH).try_once(
                {"tokens": encode(PROMPT)[None]}, part
            )


async def test_host_refuses_an_invalid_generation_request(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        part = TokenChunk(b"session", 0, generation=vnode_pb2.Generation(tokens=1))
        with pytest.raises(RefusedError, match="top_p must be above 0"):
            await InferenceRouter(session, network, GRAPH).try_once(
                {"tokens": encode(PROMPT)[None]}, part
            )


@pytest.mark.medium
async def test_full_context_continues_with_its_last_half(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        assert await greedy(session, network, 3 * CONTEXT) == reference_text(3 * CONTEXT)
        prefills = [request.tensor.shape[1] for request in parts(swarm) if request.position == 0]
        assert prefills[1:] == [CONTEXT // 2] * (len(prefills) - 1)
        assert len(prefills) > 3


async def test_long_prompts_are_prefilled_a_few_at_a_time(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If all were prefilled at once, each would wait for all others, and many would time out."""
    in_flight, most, once = [0], [0], InferenceRouter._send

    async def counted(self: InferenceRouter, inputs: Any, *rest: Any) -> Any:
        long = inputs["tokens"].shape[1] > 1
        in_flight[0] += long
        most[0] = max(most[0], in_flight[0])
        try:
            return await once(self, inputs, *rest)
        finally:
            in_flight[0] -= long

    monkeypatch.setattr(InferenceRouter, "_send", counted)
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        writer = TextGenerator(
            InferenceRouter(session, network, GRAPH), ByteTokenizer(), together=True
        )

        async def write() -> str:
            pieces = writer.write(encode(PROMPT).tolist(), Sampling(tokens=3, temperature=0))
            return "".join([piece.text async for piece in pieces])

        assert set(await asyncio.gather(*(write() for _ in range(6)))) == {reference_text(3)}
    assert most == [LONG_AT_ONCE]


async def test_evicted_session_is_prefilled_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("p2pnet.vnode.inference.sessions.SESSIONS_MAX", 1)

    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        began = swarm.loop.time()
        texts = await asyncio.gather(*(greedy(session, network, 6) for _ in range(3)))
        assert texts == [reference_text(6)] * 3
        assert sum(request.position == 0 for request in parts(swarm)) > 3, (
            "they chase each other away"
        )
        assert swarm.loop.time() - began < 10


def kill_at(swarm: MemorySwarm, peer_id: str) -> list[str]:
    """Kills a node in the middle of a reply; the returned list is then non-empty."""
    killed: list[str] = []

    def hook(call: PendingCall) -> None:
        late = call.method == "VNode/Forward" and call.request.position > 8
        if late and not killed:
            killed.append(peer_id)
            swarm.kill(peer_id)

    swarm.before.append(hook)
    return killed


@pytest.mark.parametrize("hosts", ["a", "abc"])
async def test_logprobs_match_plain_torch(tmp_path: Path, hosts: str) -> None:
    text = encode("To be or not")
    logits = plain_logits(text).astype(np.float64)
    shares = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
    async with MemorySwarm(tmp_path, hosts) as swarm:
        session, network = await submit(swarm)
        writer = TextGenerator(
            InferenceRouter(session, network, GRAPH), ByteTokenizer(), together=True
        )
        first, *others = await writer.score(text.tolist(), 2)
        assert (first.token, first.logprob) == (text[0], None)
        for row, token, entry in zip(shares, text[1:], others, strict=False):
            best = np.argsort(-row)[:2]
            assert entry.logprob == pytest.approx(row[token], abs=1e-5)
            assert [token for token, _ in entry.top] == best.tolist()
            assert [logprob for _, logprob in entry.top] == pytest.approx(row[best], abs=1e-5)


async def test_host_failure_does_not_change_the_text(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "abcd") as swarm:
        session, network = await submit(swarm, terms=Terms(hosts_min=4))
        killed: list[str] = []

        def hook(call: PendingCall) -> None:
            spared = call.to == swarm["a"].peer_id or call.source not in swarm.nodes
            late = call.method == "VNode/Forward" and call.request.position > 8
            if late and not spared and not killed:
                killed.append(call.to)
                swarm.kill(call.to)

        swarm.before.append(hook)
        assert await greedy(session, network, 8) == reference_text(8)
        assert killed
        assert len({request.session for request in parts(swarm)}) > 1


async def test_with_two_machines_the_one_that_did_not_import_may_fail(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, network = await submit(swarm)
        hook = kill_at(swarm, swarm["b"].peer_id)
        assert await greedy(session, network, 8) == reference_text(8)
        assert hook


async def test_chat_fails_at_once_if_no_host_can_take_over(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, network = await submit(swarm)
        kill_at(swarm, swarm["a"].peer_id)
        began = swarm.loop.time()
        with pytest.raises(UnreachableError, match=r"start `p2pnet join` there again"):
            await greedy(session, network, 8)
        assert swarm.loop.time() - began < 20


async def test_error_names_the_resource_that_the_swarm_lacks(tmp_path: Path) -> None:
    needed = host_bytes(GRAPH)
    async with MemorySwarm(tmp_path, "") as swarm:
        for name in "ab":
            swarm.add(name, memory_limit_bytes=int(needed * 0.7))
        session, network = await submit(swarm)
        kill_at(swarm, swarm["b"].peer_id)
        with pytest.raises(UnreachableError, match=r"the swarm is too small: .* more"):
            await greedy(session, network, 8)


async def test_seed_determines_the_text(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)

        async def text(seed: int) -> str:
            pieces = generate(InferenceRouter(session, network, GRAPH), PROMPT, tokens=8, seed=seed)
            return "".join([piece async for piece in pieces])

        first, again, other = [await text(seed) for seed in (1, 1, 2)]
        assert first == again != other


async def test_other_networks_are_refused_as_language_models(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session = MemorySession(swarm)
        network = await submit_small(session, swarm["a"].peer_id)
        with pytest.raises(UsageError, match="small is not a language model"):
            await anext(generate(InferenceRouter(session, network, small_graph()), PROMPT))


@pytest.mark.parametrize(
    "wrong", [{"tokens": 0}, {"temperature": -1.0}, {"temperature": float("nan")}, {"top_k": -1}]
)
async def test_invalid_sampling_parameters_are_refused(
    tmp_path: Path, wrong: dict[str, Any]
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        with pytest.raises(UsageError, match=r"temperature|tokens"):
            await anext(generate(InferenceRouter(session, network, GRAPH), PROMPT, **wrong))


def test_sampling() -> None:
    logits = np.log(np.array([0.5, 0.3, 0.15, 0.05], np.float32))
    rng = np.random.default_rng(4)
    count = 4000
    found = (
        np.bincount([sample_token(logits, rng, 1.0, 0) for _ in range(count)], minlength=4) / count
    )
    np.testing.assert_allclose(found, [0.5, 0.3, 0.15, 0.05], atol=0.03)
    found = (
        np.bincount([sample_token(logits, rng, 1.0, 2) for _ in range(count)], minlength=4) / count
    )
    np.testing.assert_allclose(found, [0.625, 0.375, 0, 0], atol=0.03)
    assert {sample_token(logits, rng, 0.0, 0) for _ in range(20)} == {0}
    assert {sample_token(logits, rng, 0.01, 0) for _ in range(20)} == {0}
    assert {sample_token(logits * 1e4, rng, 1e-9, 0) for _ in range(20)} == {0}


@pytest.mark.parametrize(("top_k", "top_p"), [(0, 1.0), (3, 1.0), (0, 0.7), (2, 0.9), (9000, 1.0)])
@pytest.mark.more
def test_large_vocabularies_are_sampled_as_small_ones(top_k: int, top_p: float) -> None:
    few = np.log(np.array([0.5, 0.3, 0.15, 0.05], np.float32))
    places = np.array([77, 3000, 5, 9999])
    many = np.full(10_000, -1e9, np.float32)
    many[places] = few
    expected, rng = np.zeros(4), np.random.default_rng(4)
    shares = np.array([0.5, 0.3, 0.15, 0.05])[: top_k or None]
    shares = shares[: int(np.searchsorted(np.cumsum(shares / shares.sum()), top_p - 1e-6)) + 1]
    expected[: len(shares)] = shares / shares.sum()
    drawn = [sample_token(many, rng, 1.0, top_k, top_p) for _ in range(2000)]
    found = np.bincount(drawn, minlength=10_000)[places] / 2000
    np.testing.assert_allclose(found, expected, atol=0.04)
    flat = np.zeros(10_000, np.float32)
    assert len({sample_token(flat, rng, 1.0, 0, 0.9) for _ in range(100)}) > 90, (
        "a flat tail counts"
    )


def test_similar_models_sample_alike_with_the_same_seed() -> None:
    """Also if one vocabulary is slightly larger, as between the sizes of Qwen."""
    rng = np.random.default_rng(0)
    large = rng.standard_normal(2000).astype(np.float32)
    small = (large + 0.2 * rng.standard_normal(2000).astype(np.float32))[:1990]
    one, other = np.random.default_rng(1), np.random.default_rng(1)
    assert (
        sum(
            sample_token(large, one, 1.0, 0) == sample_token(small, other, 1.0, 0)
            for _ in range(200)
        )
        > 150
    )


async def test_a_reply_and_its_loading_wait_for_neither_training_nor_bulk_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with MemorySwarm(tmp_path, "a") as swarm:
        session, network = await submit(swarm)
        compute, is_queued, has_trained = swarm["a"].host.compute, asyncio.Event(), asyncio.Event()
        run = compute.run

        async def behind_training(*call: Any) -> Any:
            if not IS_URGENT.get():
                is_queued.set()
                await has_trained.wait()
            return await run(*call)

        monkeypatch.setattr(compute, "run", behind_training)
        assert await greedy(session, network, 4) == reference_text(4)
        router = InferenceRouter(session, network, GRAPH)
        writer = TextGenerator(router, ByteTokenizer(), background=True)
        pieces = writer.text(encode(PROMPT).tolist(), Sampling(tokens=1), endless=True)
        bulk = asyncio.ensure_future(anext(pieces))
        await is_queued.wait()
        assert await greedy(session, network, 4) == reference_text(4)
        assert not bulk.done()
        has_trained.set()
        await bulk
        await pieces.aclose()
