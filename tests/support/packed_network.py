"""A tiny packed language model, its batches, and a reference run in one process."""

from __future__ import annotations

import math
from functools import cache
from typing import Any

import numpy as np
from memory_wire import keypair_of
from small_network import Trained
from tiny_language import CONTEXT, TOKENS, language_graph

from p2pnet.api.network_weights import fetch_weights
from p2pnet.client import submission
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.state import decode_state, model_digest, weights_of
from p2pnet.data.packing import pack, trained_tokens
from p2pnet.graph.catalogue.losses_and_optimizers import IGNORED
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.records.manifest import Terms
from p2pnet.training.feeder.feeder_shell import TrainingRun
from p2pnet.vnode.training.stage_runner import StageRunner

SAMPLES = 3, 1, 30, 2, 7, 4  # by step; 30 make more packs than a host queues
STEPS = len(SAMPLES)


def packed_graph(**changes: Any) -> CompiledGraph:
    """The compiled graph, with top-level keys of the spec overridden."""
    return language_graph(**{"max_length": CONTEXT, "cut_every": 3, **changes})


def batch(step: int) -> tuple[Array, Array]:
    """The batch of a step, from 1: samples of any length, whose first token is not trained."""
    rng, samples = np.random.default_rng(step), SAMPLES[(step - 1) % STEPS]
    x, y = rng.integers(0, TOKENS, (2, samples, CONTEXT))
    y[np.arange(CONTEXT) >= rng.integers(2, CONTEXT + 1, (samples, 1))] = IGNORED
    y[:, 0] = IGNORED
    return x, y


async def submit(session: Session, orchestrator: str, hosts: int, **changes: Any) -> NetworkInfo:
    """Submits the network, spread over at least `hosts`."""
    graph, terms = packed_graph(**changes), Terms(hosts_min=hosts)
    return await submission.submit(session, graph, keypair_of("owner"), {}, orchestrator, terms)


async def train(session: Session, network: NetworkInfo, steps: int = STEPS) -> Trained:
    """Queues all batches at once, and commits them."""
    run = TrainingRun(session, network)
    try:
        queued = [await run.enqueue_batch(*batch(step)) for step in range(1, steps + 1)]
        results = [await result for result in queued]
        done = await run.finish()
    finally:
        await run.close()
    weights = await fetch_weights(session, network, done.states)
    return Trained(results, done, model_digest(weights), run.recoveries)


@cache
def reference_weights(steps: int = STEPS, **changes: Any) -> dict[str, Array]:
    """The weights after the same training without hosts."""
    graph = packed_graph(**changes)
    runner = StageRunner(graph, graph.vnodes())
    for vnode in graph.vnodes():
        runner.do_make(vnode, None)
    for step in range(1, steps + 1):
        x, y = batch(step)
        packs = pack(graph, x, y)
        for index, arrays in enumerate(packs):
            inputs = [arrays[edge.source] for edge in runner.stages[0].inputs]
            runner.do_forward(0, step, index, inputs, trained_tokens(y), len(packs))
            runner.do_backward(0, step, index, ())
        runner.do_apply(step, math.sqrt(math.fsum(runner.do_squared_norms(step))))
    weights: dict[str, Array] = {}
    for vnode, state in runner.do_save(steps).items():
        weights |= weights_of(vnode, decode_state(state)[0])
    return weights


def reference_digest(steps: int = STEPS, **changes: Any) -> str:
    """The digest of `reference_weights`."""
    return model_digest(reference_weights(steps, **changes))
