"""FP8 checkpoints are dequantized, others are refused by name, and no tensor is ignored."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from model_families import LLAMA, MODELS, TOKENS, outputs, runner, saved
from safetensors.torch import load_file, save_file

from p2pnet.errors import SpecError
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.models.families import design, text_part

BLOCKS = {"quant_method": "fp8", "fmt": "e4m3", "weight_block_size": [20, 12]}
Tensors = dict[str, torch.Tensor]


def compressed(**weights: Any) -> dict[str, Any]:
    group = {"weights": {"type": "float", "num_bits": 8, **weights}}
    return {"quant_method": "compressed-tensors", "config_groups": {"group_0": group}}


def rewrite(path: Path, tensors: Tensors, config: dict[str, Any] | None = None) -> None:
    save_file(tensors, path / "new")
    (path / "new").replace(path / "model.safetensors")
    if config is not None:
        (path / "config.json").write_text(json.dumps(config))


def read(path: Path) -> tuple[Tensors, dict[str, Any]]:
    return load_file(path / "model.safetensors"), json.loads((path / "config.json").read_text())


def in_fp8(weight: torch.Tensor, rows: int, columns: int) -> tuple[torch.Tensor, ...]:
    """The FP8 values, the block scales, and the dequantized matrix."""
    values = torch.empty_like(weight)
    scales = torch.empty(-(-weight.shape[0] // rows), -(-weight.shape[1] // columns))
    exact = torch.empty_like(weight)
    for row, column in np.ndindex(*scales.shape):
        at = slice(row * rows, (row + 1) * rows), slice(column * columns, (column + 1) * columns)
        scales[row, column] = scale = weight[at].abs().max() / 448
        values[at] = (weight[at] / scale).to(torch.float8_e4m3fn).float()
        exact[at] = values[at] * scale
    return values.to(torch.float8_e4m3fn), scales, exact


@pytest.mark.parametrize(
    ("name", "settings", "block", "ending", "inside"),
    [
        ("qwen3.5", BLOCKS, (20, 12), "_scale_inv", False),
        ("qwen3", {"quant_method": "fp8"}, (999, 999), "_scale", True),
        ("phi3", compressed(strategy="channel"), (1, 999), "_scale", False),
        ("qwen3, a mixture", compressed(block_structure=[16, 16]), (16, 16), "_scale", True),
        ("gemma4 26B", BLOCKS, (20, 12), "_scale_inv", False),  # all experts in one tensor
    ],
)
@pytest.mark.more
def test_fp8_gives_the_logits_of_the_dequantized_model(
    name: str,
    settings: dict[str, Any],
    block: tuple[int, int],
    ending: str,
    inside: bool,
    tmp_path: Path,
) -> None:
    saved(tmp_path, *MODELS[name])
    tensors, text = read(tmp_path)
    exact = dict(tensors)
    for key, weight in list(tensors.items()):
        if key.endswith("_proj"):
            each = zip(*(in_fp8(expert, *block) for expert in weight), strict=True)
            tensors[key], tensors[key + ending], exact[key] = map(torch.stack, each)
        elif key.endswith("_proj.weight"):
            tensors[key], scales, exact[key] = in_fp8(weight, *block)
            tensors[key + ending] = scales.squeeze() if scales.numel() == 1 else scales
            tensors[key.replace(".weight", ".input_scale")] = torch.ones(1)
    rewrite(tmp_path, exact)
    wanted = outputs(runner(tmp_path), TOKENS)
    config = {"model_type": "with_images", "text_config": text}
    (text if inside else config)["quantization_config"] = settings
    rewrite(tmp_path, tensors, config)
    assert open_checkpoint(tmp_path).weights == "bfloat16"
    np.testing.assert_array_equal(outputs(runner(tmp_path, "float32"), TOKENS), wanted)


@pytest.mark.parametrize("where", ["alone", "outside", "inside"])
@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"quant_method": "awq"}, "awq"),
        ({"quant_method": "bitsandbytes"}, "bitsandbytes"),
        ({"quant_method": "mxfp4"}, "mxfp4"),  # only gpt-oss has its layout
        ({"quant_method": "modelopt", "quant_algo": "NVFP4"}, "modelopt's NVFP4"),
        (compressed(type="int", num_bits=4), "compressed-tensors' int4"),
        (compressed() | {"transform_config": {"a": 1}}, "compressed-tensors' transforms"),
        ({"group_size": 64, "bits": 4}, "MLX"),
        ("yes", "an unnamed method"),
    ],
)
def test_other_quantizations_are_refused_by_name(where: str, settings: Any, message: str) -> None:
    text: dict[str, Any] = {**LLAMA, "model_type": "qwen3"}
    config = text if where == "alone" else {"model_type": "with_images", "text_config": text}
    (config if where == "outside" else text)["quantization_config"] = settings
    with pytest.raises(SpecError, match=f"quantized with {message} "):
        design(text_part(config))


def test_no_tensor_of_the_text_model_is_ignored(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    saved(tmp_path, *MODELS["llama"])
    tensors, config = read(tmp_path)
    up = "model.layers.1.mlp.up_proj.weight"
    fp8 = tensors[up].to(torch.float8_e4m3fn)
    for more, message in (
        ({f"{up}_scale_inv": torch.ones(1)}, f"has {up}_scale_inv that a llama model"),
        ({"model.layers.3.input_layernorm.weight": torch.ones(32)}, "has model.layers.3"),
        ({"model.layers.0.self_attn.q_norm.weight": torch.ones(8)}, "has model.layers.0"),
        ({"lm_head.bias": torch.ones(96)}, "has lm_head.bias"),
        ({up: fp8}, f"lacks the FP8 scales of {up}"),
        ({up: fp8, f"{up}_scale": torch.ones(5, 5)}, "fit neither its shape"),
        ({up: tensors[up].to(torch.int8)}, "quantized to I8"),
    ):
        rewrite(tmp_path, tensors | more, config | {"quantization_config": BLOCKS})
        with pytest.raises(SpecError, match=message):
            runner(tmp_path)
    harmless = ("model.layers.0.self_attn.rotary_emb.inv_freq", "mtp.fc.weight", "v_head.weight")
    rewrite(tmp_path, tensors | {name: torch.ones(2) for name in harmless}, config)
    runner(tmp_path)
    assert "ignored, such as v_head.weight" in caplog.text
