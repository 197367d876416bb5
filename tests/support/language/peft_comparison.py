"""Compares packed training with transformers + peft in float32: loss, gradients and 20 steps.

For a published model: `python tests/support/language/peft_comparison.py MODEL [WEIGHTS]`.
"""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from exports import export

from p2pnet.compute.quantization import plain
from p2pnet.compute.state import PARAM, decode_state, encode_state, weights_of
from p2pnet.data.packing import pack, sample_lengths, trained_tokens
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph, Optimizer
from p2pnet.graph.compiler import changed
from p2pnet.hops.tensors import Array
from p2pnet.language.adapters import write_adapter
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.local_trainer import LocalTrainer

Batch = tuple[Array, Array]
Tensors = dict[str, Array]

LONG = (30, 1500, 170, 420)  # the tokens of each sample; three of them share a pack
SHORT = (30, 70, 45)
STEPS, RANK, LR = 20, 4, 1e-3
_LARGE_LR = 2.0**20  # one step of SGD leaves a weight that is almost only its gradient


def batch_of(tokens: Array, lengths: Sequence[int], seed: int = 0) -> Batch:
    """Samples from a text. The first third of each is a prompt, which is not trained on."""
    random = np.random.default_rng(seed)
    x = np.zeros((len(lengths), max(lengths)), np.int64)
    y = np.full_like(x, IGNORED)
    for row, length in enumerate(lengths):
        text = tokens[random.integers(len(tokens) - length) :][: length + 1]
        x[row, :length], y[row, length // 3 : length] = text[:-1], text[1 + length // 3 :]
    return x, y


@dataclass(frozen=True)
class Difference:
    """How far p2pnet is from the reference.

    Attributes:
        gradient: the largest difference of any value.
        relative: the largest difference relative to the largest value of the same tensor.
    """

    loss: float
    gradient: float
    relative: float

    @classmethod
    def of(cls, loss: float, ours: Tensors, theirs: Tensors) -> Difference:
        """Tensors whose gradient is only rounding, such as a key's bias, have no relative error."""
        assert ours.keys() == theirs.keys(), ours.keys() ^ theirs.keys()
        errors = {name: float(abs(ours[name] - theirs[name]).max()) for name in ours}
        sizes = {name: float(abs(theirs[name]).max()) for name in ours}
        floor = 1e-3 * max(sizes.values())
        relative = max(errors[name] / max(sizes[name], floor) for name in ours)
        return cls(abs(loss), max(errors.values()), relative)


def _weights(states: Mapping[str, bytes]) -> Tensors:
    """The weights in some states, dequantized."""
    each = (weights_of(vnode, plain(decode_state(states[vnode])[0])) for vnode in states)
    return {name: array for weights in each for name, array in weights.items()}


def _gradients(
    graph: CompiledGraph, states: Mapping[str, bytes], batch: Batch
) -> tuple[float, Tensors]:
    """p2pnet's loss, and its gradient for each trained weight."""
    graph = changed(graph, graph, optimizer=Optimizer("SGD", {"lr": _LARGE_LR}))
    trainer = LocalTrainer(graph, states, 0)
    loss, found = trainer.step(pack(graph, *batch)), trainer.states()
    trained = [vnode for vnode in states if not graph.is_frozen(vnode)]
    before, after = (
        _weights({vnode: each[vnode] for vnode in trained}) for each in (states, found)
    )
    return loss, {name: (before[name] - after[name]) / _LARGE_LR for name in before}


def _backward(model: Any, batch: Batch) -> float:
    """The reference's loss. Each sample is computed alone, and adds to the gradients."""
    (x, y), total = batch, 0.0
    for row, length in enumerate(sample_lengths(y)):
        logits = model(torch.tensor(x[row : row + 1, :length]), use_cache=False).logits[0]
        loss = torch.nn.functional.cross_entropy(
            logits, torch.tensor(y[row, :length]), reduction="sum"
        ) / trained_tokens(y)
        loss.backward()  # type: ignore[no-untyped-call]
        total += loss.item()
    return total


def _load(directory: Path) -> Any:
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(directory, dtype=torch.float32).eval()


def _tensors(file: Path) -> Tensors:
    from safetensors.numpy import load_file

    return load_file(file)


def full_training(path: Path, scratch: Path, batch: Batch, context: int = 0) -> Difference:
    """Compares the loss and the gradients of all weights with transformers'."""
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm", context, train=["*"])
    loss, ours = _gradients(graph, dict(States(graph, checkpoint, plan)), batch)
    model = _load(path)
    expected = _backward(model, batch)
    with torch.no_grad():  # as a checkpoint, they are read like weights
        for param in model.parameters():
            param.copy_(0 if param.grad is None else param.grad)
    model.save_pretrained(scratch / "gradients")
    theirs = _weights(States(graph, open_checkpoint(scratch / "gradients"), plan))
    for name in ours:  # the network's weight is (tensor + plus) * times
        source = plan.sources[name]
        theirs[name] = (theirs[name] / source.times - source.plus) / source.times
    return Difference.of(loss - expected, ours, {name: theirs[name] for name in ours})


class AdapterPair:
    """One LoRA adapter with random matrices, in p2pnet and in peft.

    Args:
        weights: the format of p2pnet's base model; peft gets the dequantized values.
    """

    def __init__(
        self,
        path: Path,
        scratch: Path,
        weights: str = "",
        context: int = 0,
        targets: tuple[str, ...] = (),
    ) -> None:
        from peft import PeftModel

        checkpoint = open_checkpoint(path)
        base, plan = network_of(checkpoint, "lm", context, weights)
        self._files, self._scratch = checkpoint.files, scratch
        self._graph = with_adapters(base, Adaptation(RANK, lr=LR, target_modules=targets))
        self._states = dict(States(base, checkpoint, plan))
        if base.weights != checkpoint.weights:
            path = scratch / "dequantized"
            export(path, base, self._states, self._files, "float32")
        random, adapters = np.random.default_rng(0), {}
        for node in adapters_of(self._graph).values():  # with B = 0, A would have no gradient
            shapes = node.param_shapes.items()
            drawn = {
                name: 0.02 * random.standard_normal(shape, np.float32) for name, shape in shapes
            }
            adapters[node.id] = encode_state({PARAM + name: drawn[name] for name in drawn}, 0)
        self._states |= adapters
        initial = self._as_peft("initial", _weights(adapters))
        self._model = PeftModel.from_pretrained(
            _load(path), scratch / "initial", is_trainable=True
        ).eval()
        self._params = {
            name.replace(".default", ""): param
            for name, param in self._model.named_parameters()
            if param.requires_grad
        }
        for name, param in self._params.items():  # the B of a fused layer is block-diagonal
            param.register_hook(torch.tensor(initial[name] != 0).mul)

    def _as_peft(self, name: str, weights: Tensors) -> Tensors:
        write_adapter(self._scratch / name, self._graph, weights, self._files)
        return _tensors(self._scratch / name / "adapter_model.safetensors")

    def gradients(self, batch: Batch) -> Difference:
        """Compares the loss and the adapter's gradients."""
        loss, ours = _gradients(self._graph, self._states, batch)
        expected = _backward(self._model, batch)
        theirs = {name: param.grad.numpy() for name, param in self._params.items()}
        self._model.zero_grad()
        return Difference.of(loss - expected, self._as_peft("gradients", ours), theirs)

    def train(self, batches: Sequence[Batch]) -> list[tuple[float, float]]:
        """Trains both with AdamW; returns p2pnet's and peft's loss at each step."""
        trainer, losses = LocalTrainer(self._graph, self._states, 0), []
        optimizer = torch.optim.AdamW(self._params.values(), lr=LR)
        for batch in batches:
            losses.append((trainer.step(pack(self._graph, *batch)), _backward(self._model, batch)))
            optimizer.step()
            optimizer.zero_grad()
        return losses


def main(model: str, weights: str = "") -> int:
    """Prints the differences on the text of Python's `argparse`; returns 1 if one is too large."""
    import argparse

    from p2pnet.language.checkpoints import hub
    from p2pnet.language.text.tokenizer import PretrainedTokenizer

    path = hub.download(model) if hub.is_name(Path(model)) else Path(model)
    checkpoint = open_checkpoint(path)
    longest = network_of(checkpoint, "lm")[0].context_tokens
    text = Path(argparse.__file__).read_text()
    tokens = np.array(PretrainedTokenizer(checkpoint.files).encode(text))
    with tempfile.TemporaryDirectory() as scratch:
        pair = AdapterPair(path, Path(scratch), weights)
        lengths = [min(length, longest) for length in LONG]
        found = pair.gradients(batch_of(tokens, lengths))
        sys.stdout.write(f"samples of {lengths} tokens: {found}\n")
        losses = pair.train([batch_of(tokens, SHORT, step) for step in range(STEPS)])
    ours, theirs = losses[-1]
    sys.stdout.write(f"loss at step {STEPS}: {ours:.6f}, with peft {theirs:.6f}\n")
    return int(max(found.loss, found.gradient) > 1e-4 or abs(ours - theirs) > 1e-3)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
