"""Chooses the format of a model's frozen weights by the swarm's free memory."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass, fields, replace
from typing import Any

from p2pnet.base.memory_advice import FitsWithError
from p2pnet.client import auto_settings
from p2pnet.client.session import Session
from p2pnet.client.submission import NoRoomError
from p2pnet.errors import SpecError
from p2pnet.graph.adapters import Adaptation, with_adapters
from p2pnet.graph.community_presets import preset_adaptation
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import changed, draft_of
from p2pnet.graph.memory import LONGEST, headroom_bytes, host_bytes, shareable_bytes
from p2pnet.graph.packed import PACK_TOKENS
from p2pnet.graph.settings import WEIGHTS, Settings
from p2pnet.graph.training_mode import mode_of
from p2pnet.records.policy import Policy
from p2pnet.v1.gossip_pb2 import MemberRecord


@dataclass(frozen=True, slots=True)
class Choice:
    """A format, which is the smallest if none `fits`.

    Attributes:
        is_tight: it was chosen although it leaves too little room to train at full speed.
    """

    weights: str
    fits: bool = True
    is_tight: bool = False


async def choose_format(session: Session, graph: CompiledGraph) -> Choice:
    """Keeps a network's format if it fits with its longest text.

    Otherwise takes the most accurate one that leaves room to train, or else for the compiled
    kernels, or else that can be placed at all: beside the other networks if possible.
    """
    plans = {graph.weights: await auto_settings.plan(session, graph, graph.batch_max)}
    free = [free_bytes(host) for host in await hosts_of(session, plans[graph.weights])]

    async def is_placed(model: CompiledGraph) -> bool:
        if model.weights not in plans:
            plans[model.weights] = await auto_settings.plan(session, model, model.batch_max)
        return not plans[model.weights].keys() & {"error", "displaces"}

    if host_bytes(graph, tokens=LONGEST) <= sum(free) and await is_placed(graph):
        return Choice(graph.weights)
    models, policy = [graph, *_smaller(graph)], await session.policy()
    for model in models:
        if _has_room_to_train(model, policy, free) and await is_placed(model):
            return Choice(model.weights)
    placed = [model.weights for model in models if await is_placed(model)]
    placed = placed or [model.weights for model in models if "error" not in plans[model.weights]]
    if not placed:
        return Choice(models[-1].weights, fits=False)
    fast = [weights for weights in placed if not plans[weights].get("kernel_warning")]
    return Choice((fast or placed)[0], is_tight=True)


@asynccontextmanager
async def suggesting_format(session: Session) -> AsyncIterator[None]:
    """Turns a NoRoomError into a FitsWithError, if smaller weights would fit."""
    try:
        yield
    except NoRoomError as error:
        graph = error.graph
        if any(node.in_int8 for node in graph.nodes):  # `--weights int4` makes those int4 too
            nodes = [replace(draft_of(node), in_int8=()) for node in graph.nodes]
            graph = changed(graph, graph, nodes=nodes)
        choice = await choose_format(session, graph)
        if not choice.fits or (choice.weights == graph.weights and graph is error.graph):
            raise
        raise FitsWithError({"weights": choice.weights}, str(error)) from None


async def hosts_of(session: Session, plan: Mapping[str, Any]) -> list[MemberRecord]:
    """The members that a network's plan could use."""
    rejected = {row["peer_id"] for row in plan["rejected"] if row["vnode"] is None}
    return [
        record
        for record in await session.hosting_member_records()
        if record.peer_id not in rejected
    ]


def free_bytes(host: MemberRecord) -> int:
    """The contributed memory that a member does not use."""
    return max(0, host.capabilities.memory_bytes - host.capabilities.memory_used_bytes)


def bytes_to_train(model: CompiledGraph, trained: CompiledGraph) -> int:
    """What one host needs for a model and to train it, or its adapter, at full speed."""
    total = host_bytes(trained, tokens=PACK_TOKENS) + headroom_bytes(model)
    if trained is not model:
        total += host_bytes(model) - shareable_bytes(model, model.vnodes())
        if mode_of(trained).keeps_quantized:  # then both use one copy of the weights
            total -= sum(map(model.weight_bytes, model.vnodes()))
    return total


def _has_room_to_train(model: CompiledGraph, policy: Policy, free: list[int]) -> bool:
    """Whether hosts with this free memory can train a model, or a frozen one's usual adapter."""
    trained = model
    if not model.trainable:
        try:
            trained = with_adapters(model, preset_adaptation(policy, model, Adaptation()))
        except SpecError:
            return False
    needed = bytes_to_train(model, trained)
    if needed <= max(free, default=0):
        return True
    if trained.rounds:  # each peer trains the whole network
        return False
    mode, kernels = mode_of(trained, PACK_TOKENS), headroom_bytes(model)
    layers = needed - kernels - mode.working_bytes(alone=True)
    on_each_host = kernels + mode.working_bytes(alone=False)
    return layers <= sum(max(0, each - on_each_host) for each in free)


def _smaller(graph: CompiledGraph) -> list[CompiledGraph]:
    """The network in each format that saves memory, the most accurate first."""
    if not mode_of(graph).keeps_quantized:
        return []
    settings = {key.name: getattr(graph, key.name) for key in fields(Settings)}
    formats = [weights for weights, bits in WEIGHTS.items() if bits < WEIGHTS[graph.weights]]
    found = [graph]
    for weights in formats:
        other = changed(graph, Settings(**settings | {"weights": weights}))
        if host_bytes(other) < host_bytes(found[-1]):
            found.append(other)
    return found[1:]
