"""Replays short passes as CUDA graphs, since launching their kernels would take most of the time.

A graph launches the same kernels on the same shapes, so it has the bits of an eager pass.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache

import torch

from p2pnet.base.core import keep_latest
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.devices import is_out_of_memory
from p2pnet.compute.joined_packs import JoinedPack, Shape
from p2pnet.compute.model import EagerPasses, Model, Passes
from p2pnet.compute.operations.head_loss import TokenLosses
from p2pnet.compute.operations.projections import FrozenMatrix
from p2pnet.graph.gpu_memory import Checkpointing

logger = logging.getLogger(__name__)

GRAPHS_MAX = 32
_SEEN_MAX = 1024


class CapturedPasses:
    """`Passes` for all packs of one shape. Its results last until any graph of its pool replays."""

    def __init__(self, passes: EagerPasses, capture: _Capture, learns: bool) -> None:
        self.values = passes.values
        self._passes = passes  # it has tensors that the graphs read
        with capture.graph() as self._forward:
            self._losses = passes.forward()
        if learns:
            with capture.graph() as self._backward:
                passes.backward()

    def forward(self) -> TokenLosses:
        self._forward.replay()
        return self._losses

    def backward(self) -> None:
        self._backward.replay()


class _Capture:
    """The stream on which graphs are captured, and the memory that they share."""

    def __init__(self) -> None:
        self._stream, self._pool = (
            _stream(torch.cuda.current_device()),
            torch.cuda.graph_pool_handle(),
        )

    @contextmanager
    def graph(self) -> Iterator[torch.cuda.CUDAGraph]:
        """Unlike `torch.cuda.graph`, it collects no garbage, which takes longer than a step."""
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.stream(self._stream):
            graph.capture_begin(self._pool, capture_error_mode="thread_local")
            try:
                yield graph
            finally:
                graph.capture_end()


@cache
def _stream(device: int) -> torch.cuda.Stream:
    """One for the process, since cuBLAS keeps a workspace for each."""
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


class GraphCache:
    """The captured passes of an adapter. A shape is captured when it comes for the second time."""

    def __init__(self, model: Model, backend: PackBackend) -> None:
        self._model, self._backend = model, backend
        layers = (layer for module in model.modules.values() for layer in module.modules())
        self._matrices = [layer for layer in layers if isinstance(layer, FrozenMatrix)]
        # Experts wait for the device, and the scales of trainable matrices change.
        has_experts = any(node.type == "Experts" for node in model.graph.nodes)
        self._works = model.all_params.is_cuda and model.is_adapter and not has_experts
        self._addresses: list[int] = []
        self._last_eager: EagerPasses | None = None
        self._seen: dict[tuple[Shape, Checkpointing | None], None] = {}
        self._graphs: dict[tuple[Shape, Checkpointing | None], CapturedPasses] = {}
        self._capture: _Capture | None = None

    def __len__(self) -> int:
        return len(self._graphs)

    def clear(self) -> None:
        """Frees the graphs' memory."""
        self._graphs, self._capture = {}, None

    def passes(self, pack: JoinedPack, plan: Checkpointing | None, eager: EagerPasses) -> Passes:
        """The captured passes for a pack if it has any, or else the `eager` ones."""
        key = pack.shape, plan
        if self._last_eager is not None and self._last_eager.reads_lengths:
            self._works = False
        if not (self._works and pack.is_short and self._has_same_weights()):
            return eager
        if key in self._seen and key not in self._graphs and len(self._graphs) < GRAPHS_MAX:
            self._try_capture(pack, plan)
        if (captured := self._graphs.get(key)) is None:
            keep_latest(self._seen, key, None, _SEEN_MAX)
            self._last_eager = eager
            return eager
        captured.values.copy_(eager.values)
        return captured

    def _has_same_weights(self) -> bool:
        """False if they are on the disk. A chat may have moved them, which drops the graphs."""
        addresses = []
        for matrix in self._matrices:
            if (parts := matrix.parts()) is None:
                return False
            addresses += [part.data_ptr() for part in parts.values()]
        if addresses != self._addresses:
            self._addresses = addresses
            self.clear()
        return True

    def _try_capture(self, pack: JoinedPack, plan: Checkpointing | None) -> None:
        self._capture = self._capture or _Capture()
        passes = EagerPasses(self._model, self._backend, pack, plan)
        try:
            self._graphs[pack.shape, plan] = CapturedPasses(passes, self._capture, plan is not None)
        except RuntimeError as error:
            why = (
                "its memory is short" if is_out_of_memory(error) else str(error).partition("\n")[0]
            )
            logger.warning("%s trains without CUDA graphs: %s", self._model.device, why)
            self._works = False
            self.clear()
