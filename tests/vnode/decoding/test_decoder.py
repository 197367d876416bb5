"""Sessions give the same logits in chunks and in batches as the whole sequence alone."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from one_stage import host_all, part
from tiny_language import CONTEXT, language_graph, plain_greedy, plain_logits

from p2pnet.compute.operations.kv_cache import KVCache
from p2pnet.graph.catalogue.sequences import BLOCK
from p2pnet.hops.tensors import Array
from p2pnet.vnode.inference.batch_runner import Failure
from p2pnet.vnode.inference.sampling import Sampler, Sampling
from p2pnet.vnode.inference.session_chunks import HostGeneration, SessionChunk
from p2pnet.vnode.inference.sessions import Session
from p2pnet.vnode.inference.top_logits import TopLogits


@pytest.mark.parametrize("cuts", [(5,), (1, 1, 1, 1, 1, 1), (3, 1, 7, 1, 1), (CONTEXT,)])
def test_chunked_prefill_matches_the_whole_sequence(cuts: tuple[int, ...]) -> None:
    hosted, stage = host_all(language_graph())
    tokens = np.random.default_rng(7).integers(0, 256, sum(cuts))
    session, found, at = Session(), [], 0
    for chunk_length in cuts:
        piece = part(stage, tokens[None, at : at + chunk_length])
        (result,) = hosted.decoder.do_continue(stage, ("out",), [SessionChunk(piece, session, at)])
        assert not isinstance(result, Failure), result
        found.append(result["out"][0])
        at += chunk_length
        assert session.size_bytes == 2 * 2 * 64 * 8 * 4, "keys and values of two attentions"
    np.testing.assert_allclose(np.concatenate(found), plain_logits(tokens), rtol=1e-4, atol=1e-5)


def test_only_top_logits_are_sent_if_requested() -> None:
    hosted, stage = host_all(language_graph())
    tokens = np.random.default_rng(7).integers(0, 256, (2, 3))
    pieces = [part(stage, row[None]) for row in tokens]
    turns = [
        SessionChunk(pieces[0], Session(), 0, TopLogits(5)),
        SessionChunk(pieces[1], Session(), 0),
    ]
    found = hosted.decoder.do_continue(stage, ("out",), turns, last=True)
    for row, result, count in zip(tokens, found, (5, 256), strict=True):
        assert not isinstance(result, Failure)
        expected = plain_logits(row)[-1]
        best = np.argsort(-expected)[:count]
        np.testing.assert_allclose(result["out"][0, -1, best], expected[best], rtol=1e-4, atol=1e-5)
        assert (result["out"] > -1e8).sum() == count


def test_logprobs_are_computed_on_the_host() -> None:
    hosted, stage = host_all(language_graph())
    tokens = np.random.default_rng(7).integers(0, 256, 6)
    following = (*tokens[1:].tolist(), 0)
    turn = SessionChunk(
        part(stage, tokens[None]), Session(), 0, TopLogits(top_logprobs=2, next=following)
    )
    (result,) = hosted.decoder.do_continue(stage, ("out",), [turn])
    assert not isinstance(result, Failure)
    logits = plain_logits(tokens).astype(np.float64)
    shares = logits - np.log(np.exp(logits).sum(-1, keepdims=True))
    for found, expected, after in zip(result["out"][0], shares, following, strict=True):
        wanted = sorted({*np.argsort(-expected)[:2].tolist(), after})
        assert np.flatnonzero(found > -1e8).tolist() == wanted, "the others need no room"
        np.testing.assert_allclose(found[wanted], expected[wanted], rtol=1e-4, atol=1e-5)


def test_host_generates_until_a_sequence_ends_or_time_is_up() -> None:
    hosted, stage = host_all(language_graph())
    texts = np.random.default_rng(7).integers(0, 256, (2, 3))
    wanted = [list(plain_greedy(text, 6)) for text in texts]

    def written(*answers: Any, **more: Any) -> list[Any]:
        greedy = Sampler(Sampling(temperature=0))
        turns = [
            SessionChunk(
                part(stage, text[None]),
                Session(),
                0,
                generation=limits and HostGeneration(greedy.choose, *limits),
            )
            for text, limits in zip(texts, answers, strict=True)
        ]
        results: Any = hosted.decoder.do_continue(stage, ("out",), turns, last=True, **more)
        return [result["out"][0].tolist() for result in results]

    assert written((6, ()), (9, ())) == wanted
    until = wanted[1].index(wanted[1][3]) + 1
    assert written((6, ()), (6, {wanted[1][3]})) == [row[:until] for row in wanted]
    left = iter([True, False])
    assert written((6, ()), (6, ()), has_time=lambda: next(left)) == [row[:2] for row in wanted]
    tokens, (scores,) = written((6, ()), None)
    assert (tokens, np.argmax(scores)) == (wanted[0][:1], wanted[1][0]), "one that wants scores"


@pytest.mark.parametrize("room", [64, 4])
@pytest.mark.medium
def test_sequences_join_and_leave_a_batch(room: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each gets the same logits as alone, and none keeps the memory of finished ones alive."""
    monkeypatch.setattr("p2pnet.compute.operations.kv_cache.BLOCK", room)
    monkeypatch.setattr("p2pnet.compute.operations.kv_cache._SOON", 1)
    hosted, stage = host_all(language_graph())
    texts = np.random.default_rng(3).integers(0, 256, (4, CONTEXT))
    sessions, at = [Session() for _ in texts], [0] * len(texts)

    def read(*who: int, length: int = 1) -> None:
        pieces = [part(stage, texts[row][None, at[row] : at[row] + length]) for row in who]
        turns = [
            SessionChunk(piece, sessions[row], at[row])
            for row, piece in zip(who, pieces, strict=True)
        ]
        results = hosted.decoder.do_continue(stage, ("out",), turns)
        for row, result in zip(who, results, strict=True):
            assert not isinstance(result, Failure), result
            at[row] += length
            wanted = plain_logits(texts[row][: at[row]])[-length:]
            np.testing.assert_allclose(result["out"][0], wanted, rtol=1e-4, atol=1e-5)

    for row, length in enumerate((1, 3, 2, 3)):
        read(row, length=length)
    for who in ((0, 1, 2), (0, 1, 2), (0, 1, 2, 3), (1, 3), (2,), (0, 1, 2, 3), (3,), (3,), (0, 3)):
        read(*who)
    at[1] = 2  # as after a rejected draft
    read(0, 1)
    sessions[0], at[0] = Session(), 0
    read(0, 1)
    read(0, 1)
    caches = [cache for session in sessions for cache in (session.caches or {}).values()]
    kept = {
        tensor.untyped_storage().data_ptr(): tensor.untyped_storage().nbytes()
        for cache in caches
        for tensor in (cache.keys, cache.values)
        if tensor is not None
    }
    assert sum(kept.values()) == sum(cache.size_bytes for cache in caches) > 0


def test_a_prefill_is_captured_only_with_room_for_its_recording() -> None:
    hosted, stage = host_all(language_graph(trainable=False, context=CONTEXT))

    def captured_within(limit_bytes: int) -> int:
        hosted.decoder.drop_captured()
        hosted.decoder.captured_bytes_max = limit_bytes
        for _ in range(2):
            chunk = SessionChunk(part(stage, np.array([[7, 8, 9]])), Session(), 0)
            hosted.decoder.do_continue(stage, ("out",), [chunk], last=True)
        return hosted.decoder.captured_bytes

    assert (graph_bytes := captured_within(1 << 20))
    assert not captured_within(graph_bytes)


def test_captured_graphs_stay_within_their_limit() -> None:
    hosted, stage = host_all(language_graph(trainable=False, context=CONTEXT))

    def decode(texts: int) -> list[Array]:
        """The logits after the fourth token, by which time a graph is captured if it fits."""
        sessions, given = [Session() for _ in range(texts)], part(stage, np.array([[7]]))
        for position in range(4):
            turns = [SessionChunk(given, session, position) for session in sessions]
            results = hosted.decoder.do_continue(stage, ("out",), turns, last=True)
        return [result["out"] for result in results if isinstance(result, dict)]

    hosted.decoder.captured_bytes_max = 0
    (uncaptured,) = decode(1)
    assert hosted.decoder.captured_bytes == 0
    hosted.decoder.captured_bytes_max = 1 << 20
    np.testing.assert_array_equal(decode(1), [uncaptured])
    one_bytes = hosted.decoder.captured_bytes
    assert one_bytes > uncaptured.nbytes
    hosted.decoder.captured_bytes_max = 2 * one_bytes
    np.testing.assert_array_equal(decode(2), [uncaptured] * 2)
    assert hosted.decoder.captured_bytes == one_bytes
    hosted.decoder.drop_captured()
    decode(2)
    assert hosted.decoder.captured_bytes == 2 * one_bytes


def test_a_cache_does_not_grow_beyond_the_context() -> None:
    cache, token = KVCache(tokens_max=3 * BLOCK), (1, 1, 1, 1)
    for _ in range(3 * BLOCK):
        keys, _ = cache.grow(token, token)
    assert keys.shape[-2] == 3 * BLOCK
