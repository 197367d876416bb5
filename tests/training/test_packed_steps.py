"""A packed network reaches the same weights on any hosts, whatever each step's number of packs."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from packed_network import STEPS, batch, packed_graph, reference_digest, submit, train
from tiny_language import CONTEXT, SPEC, TOKENS

from p2pnet.data.packing import pack, trained_tokens
from p2pnet.errors import BatchError, UsageError
from p2pnet.graph.packed import POSITIONS
from p2pnet.hops.frames import Request
from p2pnet.training.batches import validate_batch
from p2pnet.training.feeder import batch_sender
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.v1 import vnode_pb2
from p2pnet.vnode.training.stage_runner import StageRunner

virtual = pytest.mark.runs_on("virtual asyncio")


@virtual
@pytest.mark.parametrize(
    ("hosts", "lanes", "replicas"), [(1, 1, 1), (3, 1, 1), (1, 2, 1), (2, 2, 2), (4, 3, 2)]
)
@pytest.mark.medium
async def test_digest_does_not_depend_on_hosts(
    tmp_path: Path, hosts: int, lanes: int, replicas: int
) -> None:
    async with MemorySwarm(tmp_path, "abcd"[:hosts]) as swarm:
        session, settings = MemorySession(swarm), {"lanes": lanes, "clip_norm": 0.5}
        spread = hosts // replicas
        network = await submit(session, swarm["a"].peer_id, spread, replicas=replicas, **settings)
        trained = await train(session, network)
        assert (trained.digest, trained.recoveries) == (reference_digest(**settings), [])
        counts = [trained_tokens(batch(step)[1]) for step in range(1, STEPS + 1)]
        assert [result.samples for result in trained.results] == counts


@virtual
@pytest.mark.parametrize("replicas", [1, 2])
@pytest.mark.more
async def test_host_is_killed_between_two_packs(tmp_path: Path, replicas: int) -> None:
    async with MemorySwarm(tmp_path, "abc") as swarm:
        session, killed = MemorySession(swarm), list[str]()

        def kills(name: str) -> type[StageRunner]:
            class Killed(StageRunner):
                def do_forward(self, stage: int, step: int, index: int, *more: Any) -> Any:
                    if step == 3 and index >= 4 and not killed:
                        killed.append(name)
                        swarm.world.after(0.0, swarm.kill, swarm[name].peer_id)
                    return super().do_forward(stage, step, index, *more)

            return Killed

        for name in "bc":
            swarm[name].host.faults.make_runner = kills(name)
        settings = {"lanes": 2, "replicas": replicas}
        network = await submit(session, swarm["a"].peer_id, 3 - replicas, **settings)
        trained = await train(session, network)
        assert killed
        assert trained.digest == reference_digest(lanes=2)
        assert bool(swarm.emitted("copy_lost")) == (replicas == 2)


@virtual
async def test_last_stage_holds_one_pack_and_positions_are_sent_once(tmp_path: Path) -> None:
    passes, sent = list[str](), list[tuple[int, int]]()

    class Recording(StageRunner):
        def do_forward(self, *given: Any) -> Any:
            passes.append("F")
            return super().do_forward(*given)

        def do_backward(self, *given: Any) -> Any:
            passes.append("B")
            return super().do_backward(*given)

    async with MemorySwarm(tmp_path, "a") as swarm:
        session, usual = MemorySession(swarm), swarm["a"].answer_hop

        def answer(request: Request, *more: Any) -> Any:
            if isinstance(request, vnode_pb2.TrainRequest) and request.source == POSITIONS:
                sent.append((request.id.step, request.id.micro_batch))
            return usual(request, *more)

        swarm["a"].answer_hop, swarm["a"].host.faults.make_runner = answer, Recording
        await train(session, await submit(session, swarm["a"].peer_id, 1, lanes=2), 2)
    assert sorted(sent) == sorted(set(sent))
    assert "".join(passes) == "FB" * len(sent)


@virtual
async def test_logits_over_the_payload_limit_end_the_run(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only a network that is not packed sends its logits."""
    monkeypatch.setattr(batch_sender, "PAYLOAD_BYTES_MAX", 2 * 4 * CONTEXT * TOKENS)
    async with MemorySwarm(tmp_path, "ab") as swarm:
        session, tokens = MemorySession(swarm), np.ones((3, CONTEXT), int)
        nodes = [node | {"group": "all"} for node in SPEC["nodes"]]
        network = await submit(session, swarm["a"].peer_id, 2, max_length=0, nodes=nodes)
        run = TrainingRun(session, network)
        await run.step({"tokens": tokens[:2]}, tokens[:2])
        with pytest.raises(BatchError, match=r"output of out .* batch size of at most 2$"):
            await run.step({"tokens": tokens}, tokens)
        await run.close()


def test_batch_splits_into_its_packs() -> None:
    graph, (x, y) = packed_graph(lanes=2), batch(3)
    parts = validate_batch(graph, x, y).micro_batches
    for part, arrays in zip(parts, pack(graph, x, y), strict=True):
        np.testing.assert_equal(part, arrays)


@pytest.mark.parametrize(
    ("x", "y", "sentence"),
    [
        (np.ones((2, 4), int), np.full((2, 4), -100), "no token to train on"),
        (np.ones((2, 4), int), np.ones((2, 5), int), r"not int64\[2, 4\] and int64\[2, 5\]"),
        (np.ones((2, 4)), np.ones((2, 4), int), "not float64"),
        (np.ones(4, int), np.ones(4, int), r"int64\[samples, tokens\]"),
        (np.ones((0, 4), int), np.ones((0, 4), int), r"not int64\[0, 4\]"),
        (np.ones((1, 17), int), np.ones((1, 17), int), "at most 16"),
    ],
)
def test_invalid_batch_is_refused(x: Any, y: Any, sentence: str) -> None:
    with pytest.raises(UsageError, match=sentence):
        validate_batch(packed_graph(), x, y)
