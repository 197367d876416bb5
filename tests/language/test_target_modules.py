"""An adapter changes the modules that PEFT changes for the same names, and says which."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from exports import export
from memory_client import InMemory
from memory_swarm import MemorySwarm
from model_families import ENCODERS, MODELS, TOKENS, outputs, runner, saved
from peft_comparison import AdapterPair, batch_of
from random_adapters import adapted_runner
from released_models import X
from released_models import model as model
from safetensors.numpy import load_file
from scale import first
from tuned_models import Tuned, tuned_at

from p2pnet.cli.plan import _adapter_text
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.graph.adapters import Adaptation, adapters_of, parse_adaptation
from p2pnet.graph.compiler import from_json
from p2pnet.language.adapters import AdapterFile
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.training.adapter_plan import plan_adapter
from p2pnet.training.fine_tuning import FineTuning

pytestmark = pytest.mark.runs_on("virtual asyncio")

WEIGHTS = "adapter_model.safetensors"
CASES = {
    "llama": ("q_proj", "v_proj"),
    "llama, untied, with biases": ("down_proj", "layers.2.self_attn.k_proj"),
    "phi3": ("qkv_proj", "down_proj"),
    "gpt2": ("c_attn", "mlp.c_proj"),
    "lfm2": ("w3", "out_proj"),
    "granite 4": ("input_linear",),
    "gemma4 E2B": ("v_proj", "o_proj", "per_layer_model_projection"),
    "qwen3.5": ("in_proj_z", "k_proj"),
    "qwen3, a mixture": ("v_proj",),
    "bert": ("query", "layer.1.output.dense"),
}


def with_peft(base: Any, **settings: Any) -> Any:
    """A model with a random adapter that PEFT has made."""
    import peft

    is_gpt2 = base.config.model_type == "gpt2"
    adapted = peft.get_peft_model(base, peft.LoraConfig(r=2, fan_in_fan_out=is_gpt2, **settings))
    with torch.no_grad():
        for param in adapted.parameters():
            if param.requires_grad:
                param.normal_(0, 0.1)
    return adapted


def output(adapted: Any) -> Any:
    with torch.no_grad():
        return adapted(input_ids=TOKENS)[0].numpy()


@pytest.mark.parametrize("name", first(CASES))
def test_names_select_what_they_do_in_peft(name: str, tmp_path: Path) -> None:
    import peft

    family = (MODELS | ENCODERS)[name]
    theirs = with_peft(saved(tmp_path / "model", *family), target_modules=list(CASES[name]))
    theirs.save_pretrained(tmp_path / "theirs", save_embedding_layers=False)
    wanted = output(theirs)
    ours = tuned_at(tmp_path / "model", CASES[name])
    ours.write(tmp_path / "ours")
    modules = load_file(tmp_path / "ours" / WEIGHTS).keys()
    assert modules == load_file(tmp_path / "theirs" / WEIGHTS).keys()

    # PEFT warns of any target without weights, and warnings are errors.
    loaded = peft.PeftModel.from_pretrained(theirs.unload(), tmp_path / "ours")
    np.testing.assert_allclose(output(loaded), ours.logits(), atol=2e-4)

    imported = Tuned.from_file(tmp_path / "model", tmp_path / "theirs")
    assert imported.graph.target_modules == ours.graph.target_modules
    np.testing.assert_allclose(imported.logits(), wanted, atol=2e-4)

    export(tmp_path / "merged", ours.graph, ours.states, ours.checkpoint.files)
    found = outputs(runner(tmp_path / "merged"), TOKENS)
    np.testing.assert_allclose(found, ours.logits(), atol=2e-4)


@pytest.mark.parametrize("weights", ["float32", "int4"])
@pytest.mark.parametrize("targets", [("q_proj", "v_proj"), ("layers.1.mlp.up_proj",)], ids=str)
@pytest.mark.medium
def test_training_matches_peft(targets: tuple[str, ...], weights: str, tmp_path: Path) -> None:
    saved(tmp_path / "model", "llama", {"intermediate_size": 64})
    pair, text = AdapterPair(tmp_path / "model", tmp_path, weights, targets=targets), np.arange(96)
    difference = pair.gradients(batch_of(text, (30, 12)))
    assert max(difference.loss, difference.relative) < 1e-4
    for ours, theirs in pair.train([batch_of(text, (20, 9), step) for step in range(3)]):
        assert ours == pytest.approx(theirs, abs=1e-4)


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    saved(path := tmp_path_factory.mktemp("llama"), "llama", {"vocab_size": 384})
    return path


@pytest.mark.medium
def test_decoding_and_gguf_have_the_update(llama: Path, tmp_path: Path) -> None:
    targets = ("v_proj", "up_proj")
    lm = adapted_runner(open_checkpoint(llama), targets=targets)
    empty = lm.decoder.do_new_caches(lm.graph.vnodes()[:-1])
    caches = {node: KVCacheBatch([cache]) for node, cache in empty.items()}
    decoded = [outputs(lm, TOKENS[:, at : at + 1], caches) for at in range(TOKENS.shape[1])]
    np.testing.assert_allclose(np.concatenate(decoded, axis=1), outputs(lm, TOKENS), atol=1e-4)
    tuned = tuned_at(llama, targets)
    export(tmp_path / "lm.gguf", tuned.graph, tuned.states, tuned.checkpoint.files)
    found = outputs(runner(tmp_path / "lm.gguf"), TOKENS)
    np.testing.assert_allclose(found, tuned.logits(), atol=1e-4)


def test_only_targeted_layers_have_parameters(llama: Path) -> None:
    graph = Tuned(llama, Adaptation(target_modules=("self_attn.v_proj", "q_proj"))).graph
    assert graph.target_modules == "q_proj v_proj"
    assert list(adapters_of(graph)) == [f"layers.{number}.self_attn" for number in range(3)]
    names = graph.node("layers.0.self_attn.adapter").param_shapes
    assert list(names) == ["lora_A.0", "lora_A.2", "lora_B.0", "lora_B.2"]
    assert from_json(graph.to_json()) == graph
    for skipped in (b"[0,1,2,3]", b"[4]", b'["1"]'):
        with pytest.raises(MalformedError, match="skipped"):
            from_json(graph.to_json().replace(b'"skipped":[1,3]', b'"skipped":' + skipped))


def test_naming_every_module_gives_the_stored_default_graph(llama: Path) -> None:
    default = Tuned(llama, Adaptation()).graph.to_json()
    assert b"skipped" not in default
    assert b"target_modules" not in default
    for names in ("all-linear", "q_proj,k_proj,v_proj,o_proj,gate_proj,up_proj,down_proj"):
        assert Tuned(llama, parse_adaptation(f"target_modules={names}")).graph.to_json() == default


def test_names_are_separated_by_commas() -> None:
    found = parse_adaptation("r=4,target_modules=q_proj, v_proj,alpha=2")
    assert found == Adaptation(4, 2, target_modules=("q_proj", "v_proj"))
    for text in ("r=8,q_proj", "name=a,b", "targets=q_proj"):
        with pytest.raises(SpecError, match="target_modules=q_proj,v_proj, but is not"):
            parse_adaptation(text)


@pytest.mark.parametrize(
    ("name", "wrong", "choices"),
    [
        ("phi3", ("q_proj", "lm_head", "proj", ""), "qkv_proj, o_proj, gate_up_proj, down_proj"),
        ("gpt2", ("in_proj", "wte"), "c_attn, c_proj, c_fc"),
        ("gpt-oss", ("router", "experts", "down_proj"), "q_proj, k_proj, v_proj, o_proj"),
    ],
)
def test_other_names_are_refused_with_the_model_s_own(
    name: str, wrong: tuple[str, ...], choices: str, tmp_path: Path
) -> None:
    saved(tmp_path, *MODELS[name])
    for target in wrong:
        with pytest.raises(SpecError, match=f"no module '{target}' .* from {choices}$"):
            Tuned(tmp_path, Adaptation(target_modules=(target,)))


def test_a_file_s_modules_must_be_targets(llama: Path, tmp_path: Path) -> None:
    tuned_at(llama, ("q_proj", "v_proj")).write(tmp_path)
    narrower = tuned_at(llama, ("q_proj",))
    with pytest.raises(SpecError, match="v_proj, which is not among the target modules"):
        AdapterFile(tmp_path).states(narrower.graph, narrower.checkpoint.files)


@pytest.mark.medium
async def test_plan_and_train_say_what_is_adapted(
    model: Path, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(tmp_path / "mixture", *MODELS["gpt-oss"])
    async with MemorySwarm(tmp_path, "a") as swarm, InMemory(swarm, tmp_path) as client:
        plan = await plan_adapter(
            client.session, str(tmp_path / "mixture"), FineTuning.parse("r=2")
        )
        assert list(_adapter_text(plan))[1] == (
            "It adapts q_proj, k_proj, v_proj, o_proj; the routed experts and their routers are "
            "not adapted."
        )
        base = await client.import_model(model, name="lm")
        data = [{"text": "one two three four"}] * 8
        for settings in ("r=2,target_modules=v_proj,up_proj", "r=2"):  # the second continues
            caplog.clear()
            tuned = await base.fine_tune(data, adapter=settings, epochs=1, resume=False)
            assert "lm-adapter adapts v_proj, up_proj" in caplog.messages
        plan = await plan_adapter(client.session, "lm", FineTuning.parse("r=2"))
        assert (plan["target_modules"], plan["frozen_experts"]) == (["v_proj", "up_proj"], False)
        with pytest.raises(UsageError, match="with other settings"):
            await base.adapter(2, target_modules="all-linear")

        await tuned.export(tmp_path / "peft")
        config = json.loads((tmp_path / "peft" / "adapter_config.json").read_text())
        assert config["target_modules"] == ["mlp.up_proj", "self_attn.v_proj"]
        imported = await base.adapter(path=tmp_path / "peft", name="imported")
        assert (await imported.graph()).target_modules == "v_proj up_proj"
        np.testing.assert_array_equal(await imported(X), await tuned(X))
