"""Quantizing in blocks on several threads gives the bits of the plain formulas."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import save_file

from p2pnet.compute.quantization import GROUP, KINDS, SCALES, quantize
from p2pnet.language.checkpoints import row_blocks
from p2pnet.language.checkpoints.safetensors_directory import Directory
from p2pnet.language.models.architecture import Source


@pytest.mark.parametrize("dtype", ["bfloat16", "float16", "float32", "float64"])
def test_blocks_give_the_bits_of_the_whole(
    dtype: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(row_blocks, "_BLOCK_VALUES", 5 * 64)
    monkeypatch.setattr(row_blocks, "_BLOCKS_READ", 3)
    values = np.random.default_rng(0).standard_normal((48, 64))
    matrix = torch.from_numpy(values).to(getattr(torch, dtype))
    save_file({"matrix": matrix}, tmp_path / "model.safetensors")
    (tmp_path / "config.json").write_text('{"model_type": "llama"}')
    for kind in KINDS:
        found = Directory(tmp_path).read_quantized(Source("matrix"), kind)
        for suffix, part in quantize(matrix.float().numpy(), kind).items():
            assert found[suffix].tobytes() == part.tobytes()


@pytest.mark.parametrize("factor", [1.0, 0.0])
def test_int4_has_the_plain_scales_also_for_signed_zeros(factor: float) -> None:
    groups = np.random.default_rng(0).standard_normal((16, 8, GROUP), np.float32) * factor
    low, high = groups.min(axis=2), groups.max(axis=2)
    scales = np.stack([(high - low) / 15, low], axis=2).astype(np.float16)
    assert quantize(groups.reshape(16, -1), "int4")[SCALES].tobytes() == scales.tobytes()
