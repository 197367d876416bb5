"""Chooses the backend, and so the precision, with which a device trains a network in rounds."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterator

import numpy as np
import torch
from torch import Tensor

from p2pnet.base.units import CUDA
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.gpu.attention_kernels import RAGGED_KERNELS
from p2pnet.compute.backends.gpu.backend import GpuBackend
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.devices import is_out_of_memory
from p2pnet.compute.joined_packs import JoinedPack, Samples
from p2pnet.compute.model import EagerPasses, Model
from p2pnet.compute.weights.dequantize import has_triton
from p2pnet.graph.gpu_memory import Checkpointing

logger = logging.getLogger(__name__)

# Of a gradient from float32's. Honest ones have about 0.5 %, and verification tolerates 5 %.
GRADIENT_ERROR_MAX = 0.015
# A trained model magnifies any rounding on a few random sequences. A faulty path fails on all.
_TRIES = 3
_FLOAT16_CAPABILITY_MIN = (7, 0)  # NVIDIA's earlier cards compute float16 slower than float32
_LENGTHS = 45, 18  # of a try's samples
_ADAPTER_STD = 0.002  # of a LoRA matrix that would begin as zeros, and so hide errors


def has_fast_float16(device: str) -> bool:
    """Whether float16 products are much faster than float32's. On Apple's GPUs they are not."""
    if torch.device(device).type != CUDA:
        return False
    return torch.cuda.get_device_capability(device) >= _FLOAT16_CAPABILITY_MIN


def choose_backend(model: Model) -> PackBackend:
    """The fastest backend that agrees with float32 on this card and model. Changes `model`."""
    for param in model.params.values() if model.is_adapter else ():
        noise = torch.randn(param.shape, generator=torch.Generator().manual_seed(0))
        param.detach().add_(noise.to(param.device), alpha=_ADAPTER_STD)
    for backend in candidates(model.device):
        try:
            distance = _least_distance(model, backend)
            why = f"its gradient is {distance:.1%} away from float32's"
        except Exception as error:  # the errors of Triton and of its compilers have no common type
            if is_out_of_memory(error):
                raise
            distance, why = math.inf, str(error).strip().partition("\n")[0] or type(error).__name__
        if distance <= GRADIENT_ERROR_MAX:
            logger.info(
                "%s trains on %s in %s; %s", model.graph.name, model.device, backend.name, why
            )
            return backend
        logger.warning(
            "%s cannot train on %s in %s, and takes a slower path: %s",
            model.graph.name, model.device, backend.name, why,
        )  # fmt: skip
    return FLOAT32


def candidates(device: torch.device) -> Iterator[PackBackend]:
    """The float16 backends that may work on a device, the fastest first."""
    attention_kernels = RAGGED_KERNELS if device.type == CUDA else ()
    if has_triton(device):
        try:
            from p2pnet.compute.backends.gpu.triton_kernels import TritonKernels
        except ImportError as error:
            logger.warning("%s trains without Triton, which cannot be loaded: %s", device, error)
        else:
            yield GpuBackend(TritonKernels(), attention_kernels)
    yield GpuBackend(attention_kernels=attention_kernels)


def _least_distance(model: Model, backend: PackBackend) -> float:
    """Tries packs until one is near enough. An overflow ends that, with infinity."""
    least = math.inf
    for seed in range(_TRIES):
        pack = _test_pack(model, seed)
        wanted = _gradient(model, FLOAT32, pack).clone()
        distance = float((_gradient(model, backend, pack) - wanted).norm() / wanted.norm())
        if not math.isfinite(distance):
            return math.inf
        if (least := min(least, distance)) <= GRADIENT_ERROR_MAX:
            break
    return least


def _test_pack(model: Model, seed: int) -> JoinedPack:
    graph = model.graph
    positions = np.concatenate([np.arange(min(each, graph.max_length)) for each in _LENGTHS])
    tokens = np.random.default_rng(seed).integers(model.vocabulary, size=len(positions))
    return JoinedPack.of(graph, [Samples(tokens, positions, np.roll(tokens, -1))])


def _gradient(model: Model, backend: PackBackend, pack: JoinedPack) -> Tensor:
    model.all_gradients.zero_()
    backend.note_weights(model.matrices)
    passes = EagerPasses(model, backend, pack, Checkpointing())
    passes.forward()
    passes.backward()
    return model.all_gradients
