"""A model and its adapters need their weights once on a host, and `plan --adapter` knows that."""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from model_families import MODELS, TOKENS, outputs, saved
from tuned_models import batch

from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import NotFoundError, RefusedError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import KERNEL_BYTES, host_bytes, shareable_bytes
from p2pnet.graph.spec import load_spec, with_access
from p2pnet.hops.refusals import STATE_LOST
from p2pnet.language.adapters import adapt
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.language.models.families import design
from p2pnet.orchestrator.placement.cost_model import HostView
from p2pnet.orchestrator.placement.host_memory import memory_by_host
from p2pnet.orchestrator.placement.packed_report import after_import
from p2pnet.orchestrator.placement.placer import place
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.training.fine_tuning import FineTuning
from p2pnet.vnode.hosting.loading import load_vnode
from p2pnet.vnode.hosting.reservations import Use
from p2pnet.vnode.hosting.spare_memory import FREE_AFTER_S
from p2pnet.vnode.training.stage_runner import StageRunner

pytestmark = pytest.mark.runs_on("virtual asyncio")

GIB = 1 << 30
LLAMA_8B = {
    "model_type": "llama", "hidden_size": 4096, "intermediate_size": 14336, "num_hidden_layers": 32,
    "num_attention_heads": 32, "num_key_value_heads": 8, "vocab_size": 128256,
    "max_position_embeddings": 131072, "tie_word_embeddings": False,
}  # fmt: skip
SHALLOW = {"num_hidden_layers": 2}


def frozen_bytes(graph: CompiledGraph) -> int:
    return sum(graph.weight_bytes(node.id) for node in graph.nodes if node.frozen)


def hosted(swarm: MemorySwarm, name: str, network: NetworkInfo) -> Any:
    return swarm[name].host._hosted._present[network.network_id]


@pytest.mark.more
async def test_adapters_join_their_model_and_share_its_weights(tmp_path: Path) -> None:
    saved(tmp_path / "model", *MODELS["llama"])
    checkpoint, owner = open_checkpoint(tmp_path / "model"), keypair_of("owner")
    graph, plan = network_of(checkpoint, "lm", weights="bfloat16")  # inference rounds these
    adapted = with_adapters(graph, Adaptation(2))
    each = host_bytes(adapted) - frozen_bytes(adapted)
    needed = host_bytes(graph) + KERNEL_BYTES + 2 * each - shareable_bytes(graph, graph.vnodes())
    x, y = batch(1)
    async with MemorySwarm(tmp_path / "swarm", "") as swarm:
        swarm.add("a", memory_limit_bytes=needed + 1000)
        session, me = MemorySession(swarm, "owner"), swarm["a"].peer_id
        base = await submission.submit(session, graph, owner, States(graph, checkpoint, plan), me)
        await asyncio.sleep(1)  # it loads by itself
        before = outputs(hosted(swarm, "a", base).hosted, TOKENS)
        swarm.add("b")
        foreseen = await plan_adapter(session, "lm", FineTuning(Adaptation(2)))
        (host,) = foreseen["training"]["hosts"]
        assert (host["peer_id"], host["memory_bytes"]) == (me, each)
        networks, losses = [base], []
        for name in ("one", "two"):
            networks.append(await adapt(session, owner, base, graph, Adaptation(2, name=name)))
            run = TrainingRun(session, networks[-1])
            losses.append((await run.step({"tokens": x}, y)).loss)
            await run.close()
        assert losses[0] == losses[1]
        runners = [hosted(swarm, "a", network).hosted for network in networks]
        assert [runner.recomputation.recomputed > 0 for runner in runners] == [False, False, True]
        for vnode in (node.id for node in adapted.nodes if node.frozen):
            assert len({id(runner.component(vnode).module) for runner in runners}) == 1, vnode
        assert swarm["a"].host.usage.memory_bytes == needed
        np.testing.assert_array_equal(outputs(runners[0], TOKENS), before)
        await asyncio.sleep(FREE_AFTER_S + 1)
        assert not any(use is Use.ACTIVATIONS for use, _ in swarm["a"].host._memory._table)


async def test_naming_a_digest_gives_no_use_of_restricted_weights(tmp_path: Path) -> None:
    saved(tmp_path / "model", *MODELS["llama"])
    checkpoint, owner = open_checkpoint(tmp_path / "model"), keypair_of("owner")
    graph, plan = network_of(checkpoint, "lm", weights="int8")
    graph = with_access(graph, {"export": "owner"})
    async with MemorySwarm(tmp_path / "swarm", "a") as swarm:
        session, node = MemorySession(swarm), swarm["a"]
        states = States(graph, checkpoint, plan)
        base = await submission.submit(session, graph, owner, states, node.peer_id)
        await asyncio.sleep(1)  # it loads by itself
        loaded, vnode = hosted(swarm, "a", base), next(iter(states))
        ref = node.host._hosted.state_of(base.network_id, vnode)
        runner, compute = StageRunner(graph, [vnode]), node.host.compute
        other = replace(loaded.net, network_id="0" * 32)
        with pytest.raises(RefusedError) as refused:
            await load_vnode(compute, node.blobs, runner, other, vnode, ref)
        assert refused.value.code == STATE_LOST
        await load_vnode(compute, node.blobs, runner, loaded.net, vnode, ref)
        assert runner.component(vnode).module is loaded.hosted.component(vnode).module


@pytest.mark.parametrize(("count", "each_gib"), [(1, 8.0), (3, 4.0)])
def test_8b_in_int4_fits_home_machines(count: int, each_gib: float) -> None:
    base = load_spec({"name": "lm", "weights": "int4", **design(LLAMA_8B, 2048).spec})
    graph, size = with_adapters(base, Adaptation(max_length=512)), int(each_gib * GIB)
    hosts = [HostView(f"h{n}", 1, size, 50.0, memory_bytes=size) for n in range(count)]
    hosts = after_import(base, graph, hosts)
    placed = place(graph, hosts)
    taken = memory_by_host(graph, placed.items(), hosts)
    assert len(taken) == count
    assert all(taken[host.peer_id] <= host.memory_free_bytes for host in hosts)
    assert host_bytes(graph) == host_bytes(replace(graph, context=131072))


async def test_plan_reads_only_a_config_and_says_what_would_fit(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_8B | SHALLOW | {"dtype": "bfloat16"}))
    async with MemorySwarm(tmp_path / "swarm", "") as swarm:
        swarm.add("a", memory_limit_bytes=GIB * 5 // 2)
        session, name = MemorySession(swarm), str(tmp_path)
        found = await plan_adapter(session, name, FineTuning(Adaptation()), weights="bfloat16")
        assert "importing it in bfloat16 and training it needs" in found["error"]
        assert round(found["memory_missing_bytes"] / 2**20) == 838
        assert [each["weights"] for each in found["alternatives"]] == ["int8", "int4"]
        for each in found["alternatives"]:
            how = FineTuning(Adaptation(max_length=each["max_length"]))
            found = await plan_adapter(
                session, name, how, weights=each["weights"], context=each["context"]
            )
            assert found["training"]["tokens_per_s"] > 0
            assert not found["imported"]
        with pytest.raises(NotFoundError, match="no network or file 'missing'"):
            await plan_adapter(session, "missing", FineTuning(Adaptation()))
