"""Tiny checkpoints with adapters, trained and merged in this process."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
from exports import export
from model_families import MODELS, TOKENS, outputs, saved
from tokenizer_files import KINDS as TOKENIZERS
from tokenizer_files import files
from tokenizer_files import files as tokenizer_files

from p2pnet.compute.state import PARAM, decode_state, encode_state, weights_of
from p2pnet.data.packing import pack
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.hops.tensors import Array
from p2pnet.language.adapters import AdapterFile, write_adapter
from p2pnet.language.checkpoints.checkpoint import Checkpoint, open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.language.module_paths import module_paths
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

LR, STEPS = 0.01, 3


def batch(step: int) -> tuple[Array, Array]:
    """Two texts of 64 tokens."""
    text = np.random.default_rng(step).integers(0, 96, (2, 65))
    return text[:, :-1], text[:, 1:]


class Tuned:
    """A checkpoint with an adapter, trained in this process."""

    def __init__(self, path: Path, how: Adaptation) -> None:
        self.checkpoint: Checkpoint = open_checkpoint(path)
        whole, plan = network_of(self.checkpoint, "lm")
        self.graph = with_adapters(whole, how, module_paths(whole, self.checkpoint.config))
        self.states = dict(States(whole, self.checkpoint, plan))

    @classmethod
    def from_file(cls, path: Path, adapter: Path) -> Tuned:
        """Loads a saved adapter."""
        file = AdapterFile(adapter)
        checkpoint = open_checkpoint(path)
        targets = file.target_modules(network_of(checkpoint, "lm")[0], checkpoint.files)
        made = cls(path, Adaptation(file.rank, file.alpha, LR, target_modules=targets))
        made.states |= file.states(made.graph, made.checkpoint.files)
        return made

    def train(self, steps: int) -> None:
        trainer = LocalTrainer(self.graph, self.states, 0)
        for step in range(1, steps + 1):
            x, y = batch(step)
            trainer.step(pack(self.graph, x, y))
        self.states = trainer.states()

    def write(self, directory: Path) -> None:
        weights: dict[str, Any] = {}
        for adapter in adapters_of(self.graph).values():
            weights |= weights_of(adapter.id, decode_state(self.states[adapter.id])[0])
        write_adapter(directory, self.graph, weights, self.checkpoint.files)

    def logits(self) -> Any:
        runner = StageRunner(self.graph, self.graph.vnodes())
        for vnode in self.graph.vnodes():
            runner.do_make(vnode, self.states.get(vnode))
        return outputs(runner, TOKENS)


def tuned_at(path: Path, targets: tuple[str, ...] = ()) -> Tuned:
    """A checkpoint with a random adapter."""
    tuned, random = Tuned(path, Adaptation(3, 5, target_modules=targets)), np.random.default_rng(0)
    for node in adapters_of(tuned.graph).values():
        shapes = node.param_shapes.items()
        tensors = {
            PARAM + name: random.normal(0, 0.1, shape).astype("f4") for name, shape in shapes
        }
        tuned.states[node.id] = encode_state(tensors, 0)
    tuned.checkpoint.files = tokenizer_files(TOKENIZERS["GPT-2"]()) | tuned.checkpoint.files
    return tuned


def tuned_with(path: Path, name: str, tokenizer: Any) -> Tuned:
    """Its config ends texts with </s>, and its template ends replies with </a>."""
    kind, settings = MODELS[name]
    saved(path, kind, settings | {"vocab_size": 384})
    tuned = tuned_at(path)
    tuned.checkpoint.files["tokenizer.json"] = files(tokenizer)["tokenizer.json"]
    tuned.checkpoint.files["generation_config.json"] = '{"eos_token_id": 2}'
    return tuned


def merged(tuned: Tuned, path: Path) -> Path:
    export(path, tuned.graph, tuned.states, tuned.checkpoint.files)
    return path
