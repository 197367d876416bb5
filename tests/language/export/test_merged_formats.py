"""Merging into int4 widens only the changed matrices, and earlier releases keep their bits."""

from __future__ import annotations

import hashlib
import json
from pathlib import Path

import gguf
import numpy as np
import pytest
from exports import export
from model_families import LLAMA, TOKENS, outputs, saved
from random_adapters import random_state
from tokenizer_files import KINDS, files

from p2pnet.compute.quantization import can_quantize, quantize
from p2pnet.compute.state import decode_state, encode_state, view_state
from p2pnet.compute.stored_weights import stored_weights
from p2pnet.errors import MalformedError
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.catalogue.components import COMPONENTS
from p2pnet.graph.compiled import CompiledGraph, Node
from p2pnet.graph.compiler import from_json, packed_as
from p2pnet.graph.frozen_graphs import merged_bytes, merged_graph
from p2pnet.graph.memory import ram_beside_gpu_bytes
from p2pnet.graph.spec import load_spec
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.export.lora_merge import apply_patch, merged_state, patch_for
from p2pnet.language.models.families import design
from p2pnet.vnode.training.stage_runner import StageRunner

SIZES = {"vocab_size": 384, "head_dim": 16, "num_hidden_layers": 2, "moe_intermediate_size": 32}
MIXTURE = LLAMA | SIZES | {"num_experts": 8, "num_experts_per_tok": 2, "norm_topk_prob": True}
ATTENTION = "layers.0.self_attn"


def adapted(*targets: str) -> CompiledGraph:
    spec = design({"model_type": "qwen3_moe", **MIXTURE}).spec
    base = load_spec({"name": "lm", "weights": "int4", **spec})
    return with_adapters(base, Adaptation(2, target_modules=targets))


def state_of(node: Node) -> bytes:
    """A state in an int4 network, the same on every machine."""
    kind, tensors = packed_as(COMPONENTS[node.type], "int4", node.type), {}
    for name, values in decode_state(random_state(node))[0].items():
        if kind != "float32" and can_quantize(values.shape, kind):
            tensors |= {f"{name}:{end}": part for end, part in quantize(values, kind).items()}
        else:
            tensors[name] = values
    return encode_state(tensors, 0)


def states_of(graph: CompiledGraph) -> dict[str, bytes]:
    return {node.id: state_of(node) for node in graph.nodes if node.param_shapes}


def merged(graph: CompiledGraph, vnode: str, state: bytes, weights: str = "") -> bytes:
    adapter = adapters_of(graph).get(vnode)
    return merged_state(graph, vnode, state, state_of(adapter) if adapter else b"", weights)


def formats(state: bytes) -> dict[str, str]:
    found = stored_weights("", view_state(state)[0])
    return {name.split(".")[1]: found[name].kind for name in found if "_proj" in name}


def logits(graph: CompiledGraph, states: dict[str, bytes]) -> np.ndarray:
    lm = StageRunner(graph, graph.vnodes())
    lm.kernels = False  # they would quantize the activations
    for vnode in graph.vnodes():
        lm.do_make(vnode, states.get(vnode))
    return np.asarray(outputs(lm, TOKENS))


def test_only_changed_matrices_become_int8() -> None:
    graph = adapted("q_proj", "v_proj")
    release, before = merged_graph(graph, "release"), states_of(graph)
    after = {vnode: merged(graph, vnode, before[vnode]) for vnode in states_of(release)}
    assert {vnode for vnode in after if after[vnode] != before[vnode]} == adapters_of(graph).keys()
    wanted = {"q_proj": "int8", "k_proj": "int4", "v_proj": "int8", "o_proj": "int4"}
    assert formats(after[ATTENTION]) == wanted
    assert release.node(ATTENTION).in_int8 == ("q_proj.weight", "v_proj.weight")

    growth = release.node(ATTENTION).state_bytes - graph.node(ATTENTION).state_bytes
    assert growth == (64 + 32) * 32 * 3 // 8
    assert merged_bytes(graph) == 2 * release.node(ATTENTION).state_bytes

    exact, base = logits(graph, before), logits(release, before)
    assert np.abs(logits(release, after) - exact).mean() < np.abs(base - exact).mean() / 10


def test_a_gpu_needs_no_copy_of_int8_matrices_in_the_main_memory() -> None:
    release = merged_graph(adapted(), "release")
    norms_bytes = 2 * 16 * 4
    assert ram_beside_gpu_bytes(release, [ATTENTION], infers=True) <= norms_bytes


def test_a_second_generation_keeps_int8_unless_int4_is_wanted() -> None:
    first = adapted("q_proj")
    state = merged(first, ATTENTION, state_of(first.node(ATTENTION)))
    second = with_adapters(merged_graph(first, "lm2"), Adaptation(2, target_modules=("o_proj",)))
    assert merged_graph(second, "lm3").node(ATTENTION).in_int8 == ("q_proj.weight", "o_proj.weight")
    wanted = {"q_proj": "int8", "k_proj": "int4", "v_proj": "int4", "o_proj": "int8"}
    assert formats(merged(second, ATTENTION, state)) == wanted
    assert not merged_graph(second, "lm3", "int4").node(ATTENTION).in_int8
    assert set(formats(merged(second, ATTENTION, state, "int4")).values()) == {"int4"}


@pytest.mark.parametrize("names", [["q_norm.weight"], ["unknown"], [["q_proj.weight"]], "q", []])
def test_a_peer_s_graph_lists_only_matrices(names: object) -> None:
    data = merged_graph(adapted("q_proj"), "release").to_json()
    assert from_json(data).to_json() == data
    with pytest.raises(MalformedError):
        from_json(data.replace(b'["q_proj.weight"]', json.dumps(names).encode()))


@pytest.mark.medium
def test_gguf_has_each_matrix_in_its_format(tmp_path: Path) -> None:
    saved(tmp_path / "model", "qwen3_moe", MIXTURE)
    texts = files(KINDS["GPT-2"]()) | open_checkpoint(tmp_path / "model").files
    graph = adapted("q_proj")
    release, before = merged_graph(graph, "release"), states_of(graph)
    after = {vnode: merged(graph, vnode, before[vnode]) for vnode in states_of(release)}
    for network, states in ((graph, before), (release, after)):
        for weights, wanted in (("", "Q8_0"), ("int4", "Q4_1")):
            export(
                path := tmp_path / f"{network.name}{weights}.gguf", network, states, texts, weights
            )
            types = {each.name: each.tensor_type.name for each in gguf.GGUFReader(path).tensors}
            assert types["blk.0.attn_q.weight"] == wanted
            assert types["blk.0.attn_k.weight"] == types["blk.0.ffn_up_exps.weight"] == "Q4_1"


def test_the_patches_and_graph_of_an_earlier_release_keep_their_bits() -> None:
    """The digests are those of version 0.7.0, which sent a patch for every quantized state."""
    graph, digest = adapted(), hashlib.sha256()
    release = merged_graph(graph, "release", "int8")
    for vnode, state in states_of(release).items():
        adapter = adapters_of(graph).get(vnode)
        patch = patch_for(graph.to_json(), vnode, state_of(adapter) if adapter else b"")
        digest.update(rebuilt := apply_patch(state, patch))
        assert rebuilt == merged(graph, vnode, state, "int8")
    found = [each.hex()[:16] for each in (graph.digest, release.digest, digest.digest())]
    assert found == ["2b69ffbda70c51e5", "ad49acd74ba40098", "841088d0292e45de"]
