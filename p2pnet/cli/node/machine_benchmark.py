"""`p2pnet doctor --benchmark`: this machine's training speed, and whether others could verify it.

Models and data are derived from hashes, so they are the same everywhere and need no download.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
import math
import platform
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from functools import partial
from importlib import metadata
from typing import Any

import numpy as np
import trio

from p2pnet import __version__
from p2pnet.base import clock
from p2pnet.base.units import CPU, Device
from p2pnet.compute.operations.kv_cache import KVCacheBatch
from p2pnet.compute.quantization import KINDS
from p2pnet.compute.state import PARAM, decode_state
from p2pnet.compute.weights.quantized_kernels import has_kernels
from p2pnet.data.packing import pack
from p2pnet.errors import P2PNetError, ResourceError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.inspection.doctor import Finding
from p2pnet.language.checkpoints.random_weights import RandomWeights
from p2pnet.language.import_export import States, network_of
from p2pnet.node import hardware
from p2pnet.platforms import system
from p2pnet.rounds.algorithm import outer_step
from p2pnet.rounds.algorithm.assignments import Assignment
from p2pnet.rounds.algorithm.inner_loop import InnerLoop, RoundStart
from p2pnet.rounds.algorithm.update_comparison import COMMUNITY_DISTANCE_MAX
from p2pnet.vnode.executor import ComputePool
from p2pnet.vnode.training.local_trainer import LocalTrainer
from p2pnet.vnode.training.stage_runner import StageRunner

PROBE_S, TOTAL_S, SPEED_S = 40.0, 100.0, 8.0  # limits; a step in progress still ends
STEPS, BATCH, TOKENS = 30, 2, 128  # of the inner loop
SPEED_WIDTH = 512
REPORT = "report this output: other machines could not verify this one"
# What an x86 CPU with AVX2 gets: `kernels_digest`, and the `sketch` in `update_distance`.
DIGEST = "1cb2a8bf773b3142"
SKETCH = (
    -1.30620, -0.35083, -0.14363, -0.82355, 0.50199, 1.30837, 1.36089, -1.55420, -0.11836, -0.11295,
    -0.22208, -0.09086, 0.77935, -0.01925, 0.75723, -1.10562, 0.65774, 0.48572, 0.22288, 0.40969,
    -0.22217, 1.10895, -1.40691, -0.11264, -0.82955, 0.35998, 1.26821, 0.39937, 0.79764, -0.22461,
    0.21992, -0.93898, -0.59366, -0.11293, 0.29367, -0.56691, 0.20077, -0.94250, 0.63692, 0.40802,
    0.69376, -0.58359, 0.08342, 0.98146, 0.18164, 0.53917, -0.17195, 0.29861,
)  # fmt: skip
SKETCH_8_BITS = (
    -1.31075, -0.22214, -0.10425, -0.77934, 0.52324, 1.19530, 1.35577, -1.49532, -0.25339, -0.10384,
    -0.17707, -0.13852, 0.83739, -0.03326, 0.53650, -1.16840, 0.79598, 0.57952, 0.09224, 0.35170,
    -0.23229, 1.08000, -1.43121, -0.22549, -0.87282, 0.14027, 1.27375, 0.62906, 0.93298, -0.15549,
    0.19290, -0.86939, -0.71534, -0.17876, 0.16422, -0.56951, 0.25758, -0.95503, 0.31522, 0.70242,
    0.55900, -0.57376, 0.50145, 1.06028, 0.22891, 0.36429, -0.26929, 0.35687,
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class Measured(Finding):
    """A finding with its figure."""

    value: float | str = ""

    def json(self) -> dict[str, Any]:
        return Finding.json(self) | {"value": self.value}


def benchmark() -> list[Finding]:
    """Measures the CPU, and the GPU that a node would choose. The findings hold nothing private."""
    about = (
        f"p2pnet {__version__}, torch {metadata.version('torch')}, "
        f"{system.NAME} {platform.machine()}, {hardware.cpu_model()}"
    )
    found, devices, began = [Finding("machine", about)], [Device()], clock.now()
    for title in hardware.find_devices()[1:2]:
        try:
            choose = partial(hardware.choose_device, timeout_s=PROBE_S)
            devices.append(trio.run(choose, title.split()[0], ()))
        except ResourceError as error:
            why = str(error).partition("; ")[0]  # the advice that may follow has a private path
            advice = "a node here computes on the CPU; see `p2pnet doctor`"
            found.append(Finding("device", why, advice))

    async def measure() -> None:
        async with asyncio.timeout(began + TOTAL_S - clock.now()):
            for device in devices:
                async for finding in _findings(device):
                    found.append(finding)

    try:
        asyncio.run(measure())
    except (TimeoutError, P2PNetError) as error:
        why = str(error) or f"not finished within {TOTAL_S:g} s"
        found.append(Finding("benchmark", why, "close other programs, and try again"))
    return found


async def _findings(device: Device) -> AsyncIterator[Finding]:
    cores, limit = hardware.offered_cores(None), COMMUNITY_DISTANCE_MAX
    with closing(ComputePool(device=device.name, cpus=cores)) as compute:
        if device.name == CPU:
            digest = await compute.run(kernels_digest)
            detail = f"digest {digest}, {'as' if digest == DIGEST else 'unlike'} on other CPUs"
            advice = "" if digest == DIGEST else "report this: its answers may differ from theirs"
            yield Measured("kernels", detail, advice, value=digest)
        loop = InnerLoop(compute)
        distance = await update_distance(compute, loop)
        where = device.title if loop.backend is None else f"{device.title} in float16"
        detail = (
            f"after {STEPS} steps on {where}, about {distance:.3%} from a reference CPU's; "
            f"a community tolerates {limit:.0%}"
        )
        yield Measured("update", detail, "" if distance <= limit else REPORT, value=distance)
        speed, parameters = await _tokens_per_s(compute)
        where = f"{cores} CPU core(s)" if compute.device == CPU else device.title
        detail = f"{speed:,.0f} tokens/s on {where}, with {parameters / 1e6:.0f}M parameters"
        yield Measured("training", detail, value=speed)


def kernels_digest() -> str:
    """A hash of the logits that the CPU kernels compute for a model in each weight format."""
    if not has_kernels():
        return "none"
    digest = hashlib.sha256()
    for kind in KINDS:
        graph, states = _model(64, 1, weights=kind)
        runner = StageRunner(graph, graph.vnodes())
        for vnode in graph.vnodes():
            runner.do_make(vnode, states.get(vnode))
        given = dict.fromkeys(graph.consumers("tokens"), _samples(1)[0][:, :20])
        decoder, nodes = runner.decoder, [node.id for node in graph.nodes]
        caches = {node: KVCacheBatch([each]) for node, each in decoder.do_new_caches(nodes).items()}
        (logits,) = decoder.do_infer(nodes, given, [graph.output], caches)
        digest.update(logits.tobytes())
    return digest.hexdigest()[:16]


async def update_distance(compute: ComputePool, loop: InnerLoop) -> float:
    """Pre-trains a small model for a round, and estimates the update's distance as a verifier."""
    graph, states = _model(128, 2, train=["*"], rounds={"steps": STEPS})
    trainer = await compute.run(LocalTrainer, outer_step.local_graph(graph, "", 0), states, 0)
    initial = await compute.run(trainer.states)
    await loop.load_frozen(graph, _load_nothing)  # which chooses a card's backend
    assignment = Assignment.of((range(STEPS * BATCH),), STEPS, STEPS)
    assignment = replace(assignment, has_8_bits=loop.backend is not None)
    start = RoundStart(graph, 0, initial)
    update, _ = await loop.train(start, "", _samples(STEPS * BATCH), assignment)
    values = change(graph, initial, update)
    reference = SKETCH_8_BITS if assignment.has_8_bits else SKETCH
    return float(np.linalg.norm(sketch(values) - reference) / np.linalg.norm(values))


async def _load_nothing(runner: StageRunner, vnodes: Sequence[str]) -> None:
    """The model has no frozen weights."""


def change(graph: CompiledGraph, states: Mapping[str, bytes], update: bytes) -> Array:
    """An update as one vector, after quantization."""
    after, _ = outer_step.apply_outer_step(graph, states, {"": (1, update)}, 1)
    parts = []
    for vnode, state in after.items():
        old, new = decode_state(states[vnode])[0], decode_state(state)[0]
        parts += [(new[name] - old[name]).ravel() for name in new if name.startswith(PARAM)]
    return np.concatenate(parts)


def sketch(vector: Array, size: int = 48) -> Array:
    """A count sketch (Charikar et al., 2002), which keeps distances to within about a tenth."""
    buckets, signs = _noise("sketch", 2, len(vector)).astype(np.int64)
    return np.bincount(buckets % size, vector * np.sign(signs + 0.5), size)


async def _tokens_per_s(compute: ComputePool) -> tuple[float, int]:
    """The speed of the fastest step of one full pack, and the model's parameters."""
    graph, states = await compute.run(lambda: _model(SPEED_WIDTH, 4, train=["*"]))
    trainer = await compute.run(LocalTrainer, graph, states, 0, compute.device)
    trainer.runner.recomputation.spare_bytes = 1 << 30
    trainer.runner.recomputation.helpers = compute.workers - 1
    batch, ends = pack(graph, *_samples(8)), [clock.now()]
    while len(ends) < 2 or ends[-1] - ends[0] < SPEED_S:
        await compute.run(trainer.step, batch)  # reads the gradients' norms, so a GPU has finished
        ends.append(clock.now())
    return 8 * TOKENS / float(np.diff(ends).min()), sum(map(graph.gradient_values, graph.vnodes()))


class _HashedWeights(RandomWeights):
    """Independent of numpy's random numbers, which may change between its versions."""

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        shape = self._shapes[tensor]
        return _noise(tensor, *shape) * np.float32(2**-12) + np.float32(len(shape) == 1)


def _model(width: int, layers: int, **settings: Any) -> tuple[CompiledGraph, dict[str, bytes]]:
    config = {
        "model_type": "llama", "vocab_size": 256, "max_position_embeddings": TOKENS,
        "hidden_size": width, "intermediate_size": 3 * width, "num_hidden_layers": layers,
        "num_attention_heads": width // 64,
    }  # fmt: skip
    if "train" in settings:
        settings["optimizer"] = {"type": "AdamW", "lr": 1e-3}
    weights = _HashedWeights({"config.json": json.dumps(config)}, 0)
    graph, plan = network_of(weights, "benchmark", **settings)
    return graph, dict(States(graph, weights, plan))


def _samples(count: int) -> tuple[Array, Array]:
    """Random walks through the vocabulary, which a model can learn, and their next tokens."""
    tokens = (_noise("tokens", count, TOKENS + 1) % 8).cumsum(1, np.int64) % 256
    return tokens[:, :-1], tokens[:, 1:]


def _noise(name: str, *shape: int) -> Array:
    data = hashlib.shake_128(name.encode()).digest(math.prod(shape))
    return np.frombuffer(data, np.int8).reshape(shape)
