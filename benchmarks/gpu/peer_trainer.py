"""A process that trains adapters with a peer's library, on the commands of `peers`.

python -m benchmarks.gpu.peer_trainer PEER DEVICE DIRECTORY
"""

from __future__ import annotations

import gc
import importlib
import itertools
import os
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils.rnn import pad_sequence

from benchmarks.gpu.conversations import IGNORED, LONG, Lengths, conversations
from benchmarks.gpu.peer_models import UNSLOTH, build_model, choose_attention
from benchmarks.gpu.shapes import CONFIGS
from benchmarks.gpu.vocabulary import PADDING_ID, build_tokenizer
from benchmarks.gpu.workloads import BATCH
from benchmarks.peers.control import listen, write_reply

Row = tuple[list[int], list[int]]  # tokens and labels

PADDED, PACKED = "padded", "packed"
_BATCHES = 3  # each is trained once before the timing, so that no shape is new then
_ERROR_CHARS = 160


class Trainer:
    """LoRA with fused AdamW and bfloat16 autocast, as transformers' Trainer would run it."""

    def __init__(self, peer: str, config: dict[str, Any], device: str, directory: Path) -> None:
        self._peer, self._device = peer, torch.device(device)
        self._is_gpu = self._device.type == "cuda"
        self._model = build_model(peer, config, device, directory)
        self._weights = [each for each in self._model.parameters() if each.requires_grad]
        self._optimizer = torch.optim.AdamW(self._weights, 1e-4, fused=self._is_gpu)

    def time_layouts(self, batches: Sequence[list[Row]], seconds: float) -> dict[str, Any]:
        """The figures of padded and of packed batches, or the `error` of either."""
        found: dict[str, Any] = {}
        for layout in (PADDED, PACKED) if self._is_gpu else (PADDED,):
            try:
                found[layout] = self._time_largest_passes(layout, batches, seconds)
            except Exception as error:
                traceback.print_exc()
                found[layout] = {"error": repr(error)[:_ERROR_CHARS]}
        return found

    def _time_largest_passes(
        self, layout: str, batches: Sequence[list[Row]], seconds: float
    ) -> dict[str, float]:
        """Accumulates gradients over smaller passes if the card has no room for a batch."""
        if self._peer != UNSLOTH:
            choose_attention(self._model, is_packed=layout == PACKED)
        rows = BATCH
        while True:
            try:
                return self._time(layout, batches, rows, seconds)
            except torch.OutOfMemoryError:
                if rows == 1:
                    raise
            rows //= 2
            self._optimizer.zero_grad()
            free_memory()

    def _time(
        self, layout: str, batches: Sequence[list[Row]], rows: int, seconds: float
    ) -> dict[str, float]:
        lay_out = self._padded if layout == PADDED else self._packed
        steps = [
            [lay_out(batch[start : start + rows]) for start in range(0, len(batch), rows)]
            for batch in batches
        ]
        if self._is_gpu:
            torch.cuda.reset_peak_memory_stats()
        loss = [self._step(passes) for passes in steps][-1].item()
        began, repeats = time.perf_counter(), 0
        while not repeats or time.perf_counter() - began < seconds:
            loss = [self._step(passes) for passes in steps][-1].item()  # waits for the card
            repeats += 1
        tokens = repeats * sum(len(tokens) for batch in batches for tokens, _ in batch)
        return {
            "tokens_per_s": tokens / (time.perf_counter() - began),
            "rows": rows,
            "peak_gib": torch.cuda.max_memory_allocated() / 2**30 if self._is_gpu else 0.0,
            "loss": loss,
        }

    def _step(self, passes: Sequence[dict[str, Any]]) -> torch.Tensor:
        for inputs in passes:
            with torch.autocast(self._device.type, torch.bfloat16):
                loss = self._model(**inputs, use_cache=False).loss
            (loss / len(passes)).backward()
        torch.nn.utils.clip_grad_norm_(self._weights, 1.0)
        self._optimizer.step()
        self._optimizer.zero_grad()
        return loss.detach()

    def _padded(self, rows: Sequence[Row]) -> dict[str, Any]:
        """Padding on the right needs no mask, so attention takes its fastest kernel."""
        tokens, labels = ([torch.tensor(row[side]) for row in rows] for side in (0, 1))
        return {
            "input_ids": pad_sequence(tokens, True, PADDING_ID).to(self._device),
            "labels": pad_sequence(labels, True, IGNORED).to(self._device),
        }

    def _packed(self, rows: Sequence[Row]) -> dict[str, Any]:
        lengths = [len(tokens) for tokens, _ in rows]
        joined = {
            "input_ids": [token for tokens, _ in rows for token in tokens],
            "labels": [label for _, labels in rows for label in labels],
            "position_ids": [position for length in lengths for position in range(length)],
        }
        inputs = {name: torch.tensor([each], device=self._device) for name, each in joined.items()}
        if self._peer == UNSLOTH:
            return inputs | {"packed_seq_lengths": self._integers(lengths)}
        starts = self._integers([0, *itertools.accumulate(lengths)])
        return inputs | {"cu_seq_lens_q": starts, "max_length_q": max(lengths)}

    def _integers(self, values: list[int]) -> torch.Tensor:
        return torch.tensor(values, dtype=torch.int32, device=self._device)


def batches_of(lengths: Lengths, count: int, size: int = BATCH) -> list[list[Row]]:
    """The first of a workload's conversations. Each batch is sorted, for less padding in passes."""
    tokenizer = build_tokenizer()
    rows = [each.encode(tokenizer) for each in conversations(count * size, lengths)]
    batches = (rows[start : start + size] for start in range(0, len(rows), size))
    return [sorted(batch, key=lambda row: len(row[0])) for batch in batches]


def free_memory() -> None:
    """Returns the card's memory to other processes."""
    gc.collect()
    torch.cuda.empty_cache()


def _execute(peer: str, device: str, directory: Path, command: dict[str, Any]) -> dict[str, Any]:
    config = CONFIGS[command["shape"]]
    if command["do"] == "warm_up":  # one block compiles the kernels for this shape
        trainer = Trainer(peer, config | {"num_hidden_layers": 1}, device, directory)
        return trainer.time_layouts(batches_of(LONG, count=1, size=2), seconds=0.0)
    trainer = Trainer(peer, config, device, directory)
    return trainer.time_layouts(batches_of(command["lengths"], _BATCHES), command["seconds"])


def main(peer: str, device: str, directory: Path) -> None:
    """Executes commands until stdin is closed."""
    os.environ.update(HF_HUB_OFFLINE="1", UNSLOTH_DISABLE_STATISTICS="1")
    os.environ["UNSLOTH_COMPILE_LOCATION"] = str(directory / "compiled")
    if peer == UNSLOTH:
        importlib.import_module(UNSLOTH)
    while command := listen():
        found = _execute(peer, device, directory, command)
        free_memory()
        write_reply(**found)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2], Path(sys.argv[3]))
