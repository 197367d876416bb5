"""The float16 backends that this machine can run, and trainers with them.

With a card they run on it. Without one, the same code runs on the CPU, and Triton's kernels in its
interpreter (`make triton`).
"""

import os
import re
from importlib.util import find_spec

import numpy as np
import pytest
import torch
from model_families import MODELS, saved

from p2pnet.base.units import GPU_ENVIRONMENT
from p2pnet.compute import devices
from p2pnet.compute.backends.gpu.attention_kernels import RAGGED_KERNELS, efficient_attention
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.compute.state import decode_state, encode_state
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.language.checkpoints.checkpoint import open_checkpoint
from p2pnet.language.import_export import States, network_of
from p2pnet.vnode.training.gpu_trainer import GpuTrainer
from p2pnet.vnode.training.local_trainer import LocalTrainer

HAS_CARD = torch.cuda.is_available()
DEVICE = "cuda:0" if HAS_CARD else "cpu"
_HAS_TRITON = find_spec("triton") and (HAS_CARD or os.environ.get("TRITON_INTERPRET"))
# "torch" is the path of Windows: no compiler, and no flash attention.
PATHS = ["torch", *(["triton"] if _HAS_TRITON else [])]
needs_card = pytest.mark.skipif(not HAS_CARD, reason="`make gpu` runs it on a card")

if HAS_CARD:
    os.environ.update(GPU_ENVIRONMENT)
    devices.select(DEVICE)


def backend_of(path=PATHS[-1]):
    if path == "torch":
        return GpuBackend(attention_kernels=[efficient_attention] if HAS_CARD else [])
    from p2pnet.compute.backends.gpu.triton_kernels import TritonKernels

    return GpuBackend(TritonKernels(), RAGGED_KERNELS if HAS_CARD else [])


def save_family(path, family, residual_factor=1.0):
    """Saves a tiny model whose gradient is a smooth function of its weights.

    With larger random weights, rounding them to float16 changes some families' gradients by a
    third. And each token takes all experts, since rounding may change which ones are chosen.

    Args:
        residual_factor: scales what each layer adds to the residual stream.
    """
    kind, settings = MODELS[family]
    settings = dict(settings)
    if kind == "gpt2":
        settings |= dict.fromkeys(("attn_pdrop", "embd_pdrop", "resid_pdrop"), 0.0)
    for key in {"num_experts_per_tok", "top_k_experts"} & settings.keys():
        settings[key] = settings.get("num_experts") or settings["num_local_experts"]
    model = saved(path, kind, settings, noise=0.03)
    for name, param in model.named_parameters():
        if kind == "gemma4_text" and "q_norm" in name:  # it does not scale its attention scores
            param.data /= 4
        if re.search(r"o_proj|out_proj|down_proj|c_proj|w2|output_linear", name):
            param.data *= residual_factor
    model.save_pretrained(path)


def network(path, weights, rank=4, adapter_size=0.02):
    """A saved model's graph and states: with an adapter that has an effect, or else trainable."""
    checkpoint = open_checkpoint(path)
    graph, plan = network_of(checkpoint, "lm", weights=weights, train=() if weights else ["*"])
    states = dict(States(graph, checkpoint, plan))
    if not weights:
        return graph, states
    graph, random = with_adapters(graph, Adaptation(rank)), np.random.default_rng(0)
    adapters = [node.id for node in adapters_of(graph).values()]
    initial = LocalTrainer(graph, states, 0).states(adapters)
    for vnode in adapters:
        tensors = decode_state(initial[vnode])[0]
        for array in tensors.values():
            array += adapter_size * random.standard_normal(array.shape, np.float32)
        states[vnode] = encode_state(tensors, 0)
    return graph, states


def gpu_trainer(graph, states, backend=None, spare_bytes=1 << 32):
    trainer = GpuTrainer(graph, states, 0, DEVICE, None, backend or backend_of())
    trainer.runner.recomputation.spare_bytes = spare_bytes
    return trainer


def samples(lengths, vocabulary=96, seed=0):
    """Inputs and targets. A third of each sample is its prompt."""
    x = np.random.default_rng(seed).integers(vocabulary, size=(len(lengths), max(lengths)))
    y = np.roll(x, -1, axis=1)
    for row, length in zip(y, lengths, strict=True):
        row[: length // 3] = row[length:] = IGNORED
    return x, y


def gradient(trainer, packs, token_weights=()):
    """The gradient of a step that is not applied, as one vector."""
    list(trainer.passes(packs, token_weights=token_weights, applies=False))
    found = trainer.gradients(1.0)
    return np.concatenate([found[name].ravel() for name in sorted(found)])


def distance(found, wanted):
    found, wanted = (np.asarray(each, np.float64) for each in (found, wanted))
    return float(np.linalg.norm(found - wanted) / np.linalg.norm(wanted))
