"""An inner loop's trainer on a GPU: few large passes, and everything stays on the card.

Importing this module imports torch.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Generator, Iterator, Mapping, Sequence
from itertools import accumulate, pairwise

import numpy as np
import torch

from p2pnet.compute.backends.choice import choose_backend
from p2pnet.compute.backends.float32 import FLOAT32
from p2pnet.compute.backends.gpu.captured import GraphCache
from p2pnet.compute.backends.packs import PackBackend
from p2pnet.compute.joined_packs import JoinedPack, Samples, groups_of
from p2pnet.compute.model import EagerPasses, Model, Passes
from p2pnet.compute.operations.head_loss import TokenLosses
from p2pnet.compute.optimizers import Optimizer, clip_scale
from p2pnet.compute.state import PARAM
from p2pnet.compute.token_weights import GradientRecorder, LogprobRecorder, TokenWeights
from p2pnet.errors import MalformedError
from p2pnet.graph import gpu_memory
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED, MUON
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.muon import hidden_matrices
from p2pnet.graph.parameter_groups import groups_by_vnode
from p2pnet.hops.tensors import LOSSY, Array
from p2pnet.log.jobs import NO_TERMS, TrainingTerms
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner
from p2pnet.vnode.training.step_events import Metrics

logger = logging.getLogger(__name__)


def backend_for(graph: CompiledGraph, frozen: StageRunner) -> PackBackend | None:
    """The backend for a `GpuTrainer`, after a check; None if a `LocalTrainer` must train.

    Args:
        graph: of a packed network's inner loop.
        frozen: has loaded its frozen VNodes.
    """
    runner = LocalTrainer(graph, {}, 0, frozen.device, frozen=frozen).runner
    # Dropout masks depend on the packs, so all machines would need the same ones.
    if runner.draws or any(graph.codec_of(node.id) in LOSSY for node in graph.nodes):
        return None
    backend = choose_backend(_model_of(runner))
    return None if backend is FLOAT32 else backend


def _model_of(runner: StageRunner) -> Model:
    return Model(runner.graph, {vnode: runner.component(vnode).module for vnode in runner.vnodes})


class GpuTrainer(LocalTrainer):
    """Joins a step's packs as far as its memory allows. Its states have no optimizer.

    Its runner only holds the components, and tells the memory by its `recomputation`.
    """

    def __init__(
        self,
        graph: CompiledGraph,
        states: Mapping[str, bytes],
        after_step: int,
        device: str,
        frozen: StageRunner | None,
        backend: PackBackend,
    ) -> None:
        super().__init__(graph, states, after_step, device, None, frozen, is_inner_loop=True)
        self.backend, self._model = backend, _model_of(self.runner)
        self.graphs = GraphCache(self._model, backend)
        self._optimizer = _optimizer_of(graph)
        self._pack_limits: set[int] = set()

    @property
    def rounding(self) -> str:
        limits = sorted(self._pack_limits - {gpu_memory.PACK_TOKENS_MAX})
        return f"packs of {limits}" if limits else ""

    @property
    def wanted_bytes(self) -> int:
        graph = self._graph
        tokens = max(graph.max_length, gpu_memory.PACK_TOKENS_MAX)
        return 2 * gpu_memory.pass_bytes(graph, tokens, gpu_memory.keeping_all(graph))

    def can_restart(self, graph: CompiledGraph) -> bool:
        return True

    def restart(self, graph: CompiledGraph, states: Mapping[str, bytes], step: int) -> None:
        super().restart(graph, states, step)
        self._graph, self._optimizer = graph, _optimizer_of(graph)
        self._pack_limits = set()

    def passes(
        self,
        micro_batches: Sequence[Mapping[str, Array]],
        terms: TrainingTerms = NO_TERMS,
        token_weights: Sequence[TokenWeights] = (),
        *,
        applies: bool = True,
    ) -> Iterator[int]:
        packs, step = self._checked(micro_batches), self.runner.step + 1
        for done in self._accumulate(self.backend, packs, token_weights):
            if done < len(packs):
                yield done
        if not math.isfinite(norm := self._gradient_norm(step)):
            logger.info("step %d is repeated in float32, since it is not finite", step)
            for _ in self._accumulate(FLOAT32, packs, token_weights):
                pass
            norm = self._gradient_norm(step)
        if not math.isfinite(norm):
            raise MalformedError(f"the loss or its gradient has NaN or infinity in step {step}")
        if applies:
            self._apply(norm, terms, step, has_gradients=bool(packs))

    def gradients(self, scale: float) -> dict[str, Array]:
        gradients = self._model.split((self._model.all_gradients * scale).cpu())
        named = ((name.rpartition("/"), each) for name, each in gradients.items())
        return {f"{vnode}/{PARAM}{name}": each.numpy() for (vnode, _, name), each in named}

    def record(
        self, packs: Sequence[Mapping[str, Array]], recorders: Sequence[LogprobRecorder]
    ) -> Generator[None]:
        samples = self._checked(packs)
        for group in self._groups(samples):
            some = [samples[index] for index in group]
            pack = JoinedPack.of(self._graph, some)
            losses = self._passes(self.backend, pack, learns=False).forward()
            if not losses.scores.isfinite().all():
                losses = self._passes(FLOAT32, pack, learns=False).forward()
            scores = losses.scores.cpu().numpy()
            for index, rows in zip(group, _target_rows(some), strict=True):
                _weights_of(recorder := recorders[index], scores[:, rows])
                if isinstance(recorder, GradientRecorder):
                    recorder.gradient = losses.gradient[rows].cpu().numpy()
            yield

    def _checked(self, packs: Sequence[Mapping[str, Array]]) -> list[Samples]:
        """Checks tokens and targets on the host. A wrong index would end the GPU's context."""
        found, size = [Samples.of(self._graph, pack) for pack in packs], self._model.vocabulary
        for pack in found:
            for what, ids in (
                ("tokens", pack.tokens),
                ("targets", pack.targets[pack.targets != IGNORED]),
            ):
                if len(ids) and not 0 <= ids.min() <= ids.max() < size:
                    raise MalformedError(
                        f"{self._graph.name} got {what} {ids.min()} to {ids.max()}, but it has "
                        f"{size} tokens: use 0 to {size - 1}"
                    )
        return found

    def _accumulate(
        self, backend: PackBackend, packs: Sequence[Samples], weights: Sequence[TokenWeights]
    ) -> Iterator[int]:
        """Computes a step's gradients and metrics, and yields how many packs are done."""
        self._model.all_gradients.zero_()
        backend.note_weights(self._model.matrices)
        targets, scores = sum(pack.target_count for pack in packs), [np.zeros((2, 0), np.float32)]
        singly = (range(index, index + 1) for index in range(len(packs)))
        for group in singly if backend is FLOAT32 else self._groups(packs):
            some = [packs[index] for index in group]
            if count := sum(pack.target_count for pack in some):
                passes = self._passes(backend, JoinedPack.of(self._graph, some), learns=True)
                losses = passes.forward()
                if weights:
                    _weight_targets(losses, some, [weights[index] for index in group])
                for gradient in (losses.gradient, *losses.weight_gradients):
                    gradient /= targets
                own = losses.scores[:, :count].clone()
                del losses
                passes.backward()
                scores.append(own.cpu().numpy())
            yield group.stop
        logprobs, hits = np.concatenate(scores, axis=1).sum(axis=1, dtype=np.float64)
        self.metrics = Metrics(-float(logprobs) / max(1, targets), int(hits), targets)

    @property
    def _room_bytes(self) -> int:
        memory = self.runner.recomputation
        return gpu_memory.least_pass_bytes(self._graph, memory.reserved_tokens) + memory.spare_bytes

    def _groups(self, packs: Sequence[Samples]) -> list[range]:
        limit = gpu_memory.pack_tokens_max(self._graph, self._room_bytes)
        if len(groups := list(groups_of(packs, limit))) > 1:
            self._pack_limits.add(limit)
        return groups

    def _passes(self, backend: PackBackend, pack: JoinedPack, *, learns: bool) -> Passes:
        graph, tokens = self._graph, pack.shape.tokens
        room_bytes = 0 if backend is FLOAT32 else self._room_bytes
        plan = gpu_memory.checkpointing(graph, tokens, room_bytes) if learns else None
        eager = EagerPasses(self._model, backend, pack, plan, self.runner.check_running)
        # Graphs have memory of their own.
        if 2 * gpu_memory.pass_bytes(graph, tokens, gpu_memory.keeping_all(graph)) > room_bytes:
            self.graphs.clear()
            return eager
        self.runner.check_running()
        return self.graphs.passes(pack, plan, eager)

    def _gradient_norm(self, step: int) -> float:
        """NaN or infinity if the gradient or the loss has any."""
        for name in self._optimizer.frozen:
            self._model.gradients[name].zero_()
        return float(torch.linalg.vector_norm(self._model.all_gradients)) + 0 * self.metrics.loss

    def _apply(self, norm: float, terms: TrainingTerms, step: int, *, has_gradients: bool) -> None:
        model, graph = self._model, self._graph
        if graph.clip_norm and (scale := clip_scale(norm, graph.clip_norm)) != 1:
            model.all_gradients *= scale
        # An adapter's hundreds of matrices would take longer to list than to update.
        if model.is_adapter and graph.optimizer.type != MUON and not graph.optimizer.groups:
            params, gradients = {"": model.all_params[None]}, [model.all_gradients[None]]
        else:
            params, gradients = model.params, list(model.gradients.values())
        if has_gradients:
            self._optimizer.step(params, gradients, terms, step)
        self.runner.step = step


def _optimizer_of(graph: CompiledGraph) -> Optimizer:
    """One optimizer for the parameters of all VNodes, by `VNODE/NAME`."""
    hidden = [
        f"{vnode}/{name}" for vnode in graph.vnodes() for name in hidden_matrices(graph, vnode)
    ]
    groups = {
        f"{vnode}/{name}": group
        for vnode, by_name in groups_by_vnode(graph).items()
        for name, group in by_name.items()
    }
    return Optimizer(
        graph.optimizer.type, graph.optimizer.config, graph.decay, hidden, groups=groups
    )


def _target_rows(packs: Sequence[Samples]) -> list[slice]:
    """Where each pack's targets are among those of all."""
    ends = accumulate((pack.target_count for pack in packs), initial=0)
    return [slice(*each) for each in pairwise(ends)]


def _weights_of(weights: TokenWeights, scores: Array) -> Array:
    weights.is_likeliest = scores[1] > 0
    return weights.of(scores[0])


def _weight_targets(
    losses: TokenLosses, packs: Sequence[Samples], weights: Sequence[TokenWeights]
) -> None:
    """Turns the gradient of the cross-entropy into that of an objective."""
    scores, gradient, factors = losses.scores.cpu().numpy(), losses.gradient, []
    for rows, own in zip(_target_rows(packs), weights, strict=True):
        factors.append(_weights_of(own, scores[:, rows]))
        if own.baseline is not None:
            gradient[rows] -= torch.from_numpy(own.baseline).to(gradient.device)
    by_target = torch.from_numpy(np.concatenate(factors, dtype=np.float32))
    gradient[: len(by_target)] *= by_target.to(gradient.device)[:, None]
