"""Writes a bfloat16 checkpoint with random weights, one block at a time.

python -m benchmarks.gpu.random_checkpoint SHAPE DIRECTORY DEVICE
"""

from __future__ import annotations

import json
import math
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import save_file

from benchmarks.gpu.shapes import CONFIGS, weight_shapes
from benchmarks.gpu.vocabulary import write_tokenizer

_DEVIATION = 0.02  # as transformers initializes them
_WRITERS = 4


def write_checkpoint(config: dict[str, Any], directory: Path, device: str) -> None:
    """Writes the config, the tokenizer, and weights that are generated on `device`."""
    directory.mkdir(parents=True, exist_ok=True)
    groups = weight_shapes(config)
    files = [f"model-{number:05}.safetensors" for number in range(len(groups))]

    def write_group(number: int) -> None:
        generator = torch.Generator(device).manual_seed(number)
        tensors = {name: _weight(shape, generator) for name, shape in groups[number].items()}
        save_file(tensors, directory / files[number], metadata={"format": "pt"})

    with ThreadPoolExecutor(_WRITERS) as pool:
        written = pool.map(write_group, range(len(groups)))
        write_tokenizer(config["vocab_size"], directory)
        list(written)
    places = {name: file for file, group in zip(files, groups, strict=True) for name in group}
    index = {"metadata": {}, "weight_map": places}
    (directory / "model.safetensors.index.json").write_text(json.dumps(index))
    (directory / "config.json").write_text(json.dumps(config))


def write_sparse_checkpoint(config: dict[str, Any], directory: Path) -> None:
    """Writes a checkpoint of zeros that takes no disk space. `randomize` its loaded weights."""
    directory.mkdir(parents=True, exist_ok=True)
    header: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for group in weight_shapes(config):
        for name, shape in group.items():
            start, end = end, end + torch.bfloat16.itemsize * math.prod(shape)
            header[name] = {"dtype": "BF16", "shape": shape, "data_offsets": [start, end]}
    encoded = json.dumps(header).encode()
    encoded += b" " * (-len(encoded) % 8)
    with (directory / "model.safetensors").open("wb") as file:
        file.write(len(encoded).to_bytes(8, "little") + encoded)
        file.truncate(file.tell() + end)
    write_tokenizer(config["vocab_size"], directory)
    (directory / "config.json").write_text(json.dumps(config))


def randomize(weight: torch.Tensor, generator: torch.Generator | None = None) -> torch.Tensor:
    """Fills a weight in place, and returns it."""
    mean = 1.0 if weight.dim() == 1 else 0.0  # a vector is a norm's weight
    return weight.normal_(mean, _DEVIATION, generator=generator)


def _weight(shape: tuple[int, ...], generator: torch.Generator) -> torch.Tensor:
    weight = torch.empty(shape, dtype=torch.bfloat16, device=generator.device)
    return randomize(weight, generator).cpu()


if __name__ == "__main__":
    write_checkpoint(CONFIGS[sys.argv[1]], Path(sys.argv[2]), sys.argv[3])
    print(sys.argv[2])
