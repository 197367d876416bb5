"""Adapter files match PEFT in both directions, or are refused with the cause."""

from __future__ import annotations

import copy
import dataclasses
import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import ENCODERS, LLAMA, MODELS, TOKENS, saved
from safetensors.torch import load_file, save_file
from tuned_models import Tuned

from p2pnet.compute.state import PARAM, encode_state
from p2pnet.errors import SpecError
from p2pnet.graph.adapters import Adaptation, adapters_of
from p2pnet.language.adapters import AdapterFile
from p2pnet.language.checkpoints import lora_config

CONFIG, WEIGHTS = "adapter_config.json", "adapter_model.safetensors"
LAYER = "base_model.model.model.layers.0.self_attn.q_proj"


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("llama")
    saved(path, *MODELS["llama, untied, with biases"])
    return path


def loaded(path: Path, auto: str = "AutoModelForCausalLM") -> Any:
    import transformers

    return getattr(transformers, auto).from_pretrained(path)


def save_adapter(model: Any, directory: Path, **settings: Any) -> None:
    """Saves an adapter with random weights."""
    import peft

    torch.manual_seed(0)
    config = peft.LoraConfig(**{"r": 4, "target_modules": "all-linear", **settings})
    adapted: Any = peft.get_peft_model(model, config)
    with torch.no_grad():
        for name, param in adapted.named_parameters():
            if "lora_" in name:
                param.add_(0.1 * torch.randn(param.shape))
    adapted.save_pretrained(directory, save_embedding_layers=False)


def output_of_peft(model: Any, adapter: Path) -> Any:
    """Logits, or an encoder's states. Warnings are errors, so PEFT has found every weight."""
    import peft

    with torch.no_grad():
        plain = model(input_ids=TOKENS)[0]
        found = peft.PeftModel.from_pretrained(model, adapter)(input_ids=TOKENS)[0]
    assert (found - plain).abs().max() > 0.01
    return found.numpy()


def check_import(model: Path, adapter: Path, auto: str = "AutoModelForCausalLM") -> None:
    wanted = output_of_peft(loaded(model, auto), adapter)
    np.testing.assert_allclose(Tuned.from_file(model, adapter).logits(), wanted, atol=2e-4)


def test_every_key_of_peft_is_applied_ignored_or_refused() -> None:
    import peft

    known = [*lora_config.APPLIED, *lora_config.WITHOUT_EFFECT, *lora_config.REFUSED]
    assert len(known) == len(set(known))
    assert {field.name for field in dataclasses.fields(peft.LoraConfig)} <= set(known)


@pytest.mark.parametrize(
    "settings",
    [
        {"lora_alpha": 3, "use_rslora": True, "lora_dropout": 0.5},
        {"rank_pattern": {r"1\.mlp\.up_proj": 2}, "alpha_pattern": {r"^model\.layers\.0\..*": 20}},
        {"target_modules": r".*\.[qk]_proj", "exclude_modules": ["layers.1.self_attn.q_proj"]},
        {"target_modules": ["v_proj"], "layers_to_transform": [0, 2], "layers_pattern": "layers"},
        *(
            {"init_lora_weights": init}
            for init in (False, "gaussian", "orthogonal", "mica", "nora")
        ),
    ],
    ids=str,
)
@pytest.mark.more
def test_settings_that_are_applied(settings: dict[str, Any], llama: Path, tmp_path: Path) -> None:
    save_adapter(loaded(llama), tmp_path, **settings)
    check_import(llama, tmp_path)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_half_precision_is_read(dtype: torch.dtype, llama: Path, tmp_path: Path) -> None:
    save_adapter(loaded(llama), tmp_path)
    tensors = load_file(tmp_path / WEIGHTS)
    save_file({name: tensor.to(dtype) for name, tensor in tensors.items()}, tmp_path / WEIGHTS)
    check_import(llama, tmp_path)


@pytest.mark.filterwarnings("ignore:.*(PiSSA|OLoRA).*")
@pytest.mark.parametrize("init", ["pissa", "olora"])
def test_changed_base_weights_are_refused_and_the_advice_works(
    init: str, llama: Path, tmp_path: Path
) -> None:
    import peft

    config = peft.LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=init)  # type: ignore[arg-type]
    model: Any = peft.get_peft_model(loaded(llama), config)
    model.save_pretrained(tmp_path / "initial")
    with pytest.raises(SpecError, match=f"'{init}' .* changed base weights: convert it"):
        AdapterFile(tmp_path / "initial")
    change(tmp_path / "initial", init_lora_weights=True)
    with torch.no_grad():
        for param in filter(lambda param: param.requires_grad, model.parameters()):
            param.mul_(1.5)
        wanted = model(TOKENS).logits.numpy()
    model.save_pretrained(
        tmp_path / "plain", path_initial_model_for_weight_conversion=str(tmp_path / "initial")
    )
    found = Tuned.from_file(llama, tmp_path / "plain").logits()
    np.testing.assert_allclose(found, wanted, atol=2e-4)


def change(adapter: Path, **settings: Any) -> None:
    path = adapter / CONFIG
    path.write_text(json.dumps(json.loads(path.read_text()) | settings))


@pytest.fixture(scope="module")
def plain_adapter(llama: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("adapter")
    save_adapter(loaded(llama), path, target_modules=["q_proj"])
    return path


@pytest.mark.parametrize(
    ("settings", "cause"),
    [
        *(({key: [1]}, f"with {key}=.* merge_and_unload") for key in lora_config.REFUSED),
        *(
            ({"init_lora_weights": init}, f"'{init}' .* changed base weights")
            for init in ("pissa_niter_4", "OLoRA", "corda", "astra", "loftq", "lora_ga", "new")
        ),
        ({"peft_type": "IA3"}, "peft_type 'IA3'"),
        ({"use_something": True}, "use_something=True, which p2pnet does not know"),
        ({"lora_alpha": 0}, "a number above 0, not 0"),
        ({"lora_alpha": "16"}, "a number above 0, not '16'"),
        ({"use_rslora": "false"}, "invalid use_rslora"),
        ({"r": 8}, "have the rank 4, but its adapter_config.json says 8"),
        ({"alpha_pattern": {"(": 1}}, "invalid pattern in alpha_pattern"),
        ({"rank_pattern": [2]}, "invalid rank_pattern"),
        ({"target_modules": ["v_proj"]}, "q_proj, which its adapter_config.json excludes"),
        ({"exclude_modules": ".*2.*"}, "layers.2.self_attn.q_proj, which its"),
        ({"layers_to_transform": 0}, "layers.1.self_attn.q_proj, which its"),
    ],
)
def test_settings_that_are_refused(
    settings: dict[str, Any], cause: str, plain_adapter: Path, tmp_path: Path
) -> None:
    shutil.copytree(plain_adapter, tmp_path, dirs_exist_ok=True)
    change(tmp_path, unknown_but_unset=None)
    AdapterFile(tmp_path)
    change(tmp_path, **settings)
    with pytest.raises(SpecError, match=cause):
        AdapterFile(tmp_path)


@pytest.mark.parametrize(
    ("name", "tensor", "cause"),
    [
        (f"{LAYER}.lora_B.weight", None, "missing or do not match"),
        (f"{LAYER}.lora_A.weight", None, "missing or do not match"),
        (f"{LAYER}.lora_B.weight", torch.ones(48, 3), "missing or do not match"),
        (f"{LAYER}.lora_A.weight", torch.ones(4), "missing or do not match"),
        (f"{LAYER}.lora_A.weight", torch.full((4, 32), torch.nan), "NaN or infinity"),
        (f"{LAYER}.lora_B.bias", torch.ones(48), "lora_B.bias, which is not supported"),
    ],
)
def test_tensors_that_are_refused(
    name: str, tensor: torch.Tensor | None, cause: str, plain_adapter: Path, tmp_path: Path
) -> None:
    shutil.copy(plain_adapter / CONFIG, tmp_path)
    tensors = {**load_file(plain_adapter / WEIGHTS), name: tensor}
    save_file(
        {key: tensor for key, tensor in tensors.items() if tensor is not None}, tmp_path / WEIGHTS
    )
    with pytest.raises(SpecError, match=cause):
        AdapterFile(tmp_path)


@pytest.mark.parametrize(
    ("target", "cause"), [("lm_head", "the output layer"), ("embed_tokens", "lora_embedding_")]
)
def test_layers_that_are_refused(target: str, cause: str, llama: Path, tmp_path: Path) -> None:
    save_adapter(loaded(llama), tmp_path, target_modules=[target])
    with pytest.raises(SpecError, match=cause):
        Tuned.from_file(llama, tmp_path)


def check_export(model: Path, directory: Path, *autos: str) -> None:
    """Checks that a random adapter gives the same output in PEFT, and after reimporting it."""
    tuned, random = Tuned(model, Adaptation(2)), np.random.default_rng(0)
    for node in adapters_of(tuned.graph).values():
        tensors = {
            PARAM + name: random.normal(0, 0.1, shape).astype(np.float32)
            for name, shape in node.param_shapes.items()
        }
        tuned.states[node.id] = encode_state(tensors, 0)
    tuned.write(directory)
    wanted = tuned.logits()
    for auto in autos:
        found = output_of_peft(loaded(model, auto), directory)
        np.testing.assert_allclose(found, wanted, atol=2e-4, err_msg=auto)
    np.testing.assert_allclose(Tuned.from_file(model, directory).logits(), wanted, atol=2e-4)


@pytest.mark.more
@pytest.mark.parametrize("name", [*MODELS, *ENCODERS])
def test_peft_loads_the_export_of_every_family(name: str, tmp_path: Path) -> None:
    saved(tmp_path / "model", *(MODELS | ENCODERS)[name])
    auto = "AutoModel" if name in ENCODERS else "AutoModelForCausalLM"
    check_export(tmp_path / "model", tmp_path / "adapter", auto)


VISION = {
    "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2,
    "image_size": 28, "patch_size": 14,
}  # fmt: skip
QWEN_VISION = {
    "hidden_size": 16, "intermediate_size": 16, "depth": 1, "num_heads": 2, "out_hidden_size": 32,
}  # fmt: skip
IMAGE_TEXT = "AutoModelForImageTextToText"


def save_multimodal(path: Path, kind: str, text: str, **settings: Any) -> None:
    import transformers

    torch.manual_seed(3)
    family, own = MODELS[text]
    text_config = copy.deepcopy({**LLAMA, **own, "model_type": family, "pad_token_id": 0})
    if kind == "qwen3_vl":
        rope = {"rope_type": "default", "mrope_section": [4, 2, 2], "mrope_interleaved": True}
        text_config |= {"model_type": "qwen3_vl_text", "rope_parameters": rope}
    config = transformers.CONFIG_MAPPING[kind](text_config=text_config, **settings)
    getattr(transformers, IMAGE_TEXT).from_config(config).save_pretrained(path)


@pytest.mark.parametrize(
    ("kind", "text", "settings", "autos"),
    [
        ("gemma3", "gemma3", {"vision_config": VISION, "mm_tokens_per_image": 4}, [IMAGE_TEXT]),
        ("mistral3", "mistral", {"vision_config": VISION}, [IMAGE_TEXT]),
        ("mistral3", "ministral3", {"vision_config": VISION}, [IMAGE_TEXT]),
        pytest.param(
            "qwen3_5",
            "qwen3.5",
            {"vision_config": QWEN_VISION},
            [IMAGE_TEXT, "AutoModelForCausalLM"],
            # Each of the two classes ignores the other's names.
            marks=pytest.mark.filterwarnings("ignore:Found unexpected adapter keys"),
        ),
        pytest.param("gemma4", "gemma4 E2B", {}, [IMAGE_TEXT], marks=pytest.mark.more),
        pytest.param(
            "qwen3_vl",
            "qwen3",
            {"vision_config": QWEN_VISION},
            [IMAGE_TEXT],
            marks=pytest.mark.more,
        ),
    ],
    ids=["gemma3", "mistral3", "ministral3", "qwen3.5", "gemma4", "qwen3-vl"],
)
@pytest.mark.more
def test_adapters_of_a_multimodal_model(
    kind: str, text: str, settings: dict[str, Any], autos: list[str], tmp_path: Path
) -> None:
    model = tmp_path / "model"
    save_multimodal(model, kind, text, **settings)
    check_export(model, tmp_path / "ours", *autos)
    # It also adapts the vision model, and has a pattern that matches only full names.
    pattern = {r"language_model\.layers\.1\..*": 20}
    save_adapter(loaded(model, IMAGE_TEXT), tmp_path / "theirs", alpha_pattern=pattern)
    check_import(model, tmp_path / "theirs", IMAGE_TEXT)
