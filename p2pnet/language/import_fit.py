"""Fits an import into the swarm's memory, before its weights are downloaded or converted."""

from __future__ import annotations

import logging

from p2pnet.client import submission
from p2pnet.client.session import Session
from p2pnet.client.unloading import unload_idle
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.weight_format import Choice, choose_format, suggesting_format

logger = logging.getLogger(__name__)


async def format_for(session: Session, graph: CompiledGraph) -> Choice:
    """Like `choose_format`, but idle networks give way before a model loses accuracy."""
    choice = await choose_format(session, graph)
    if choice != Choice(graph.weights) and await unload_idle(session):
        choice = await choose_format(session, graph)
    return choice


def report_choice(graph: CompiledGraph, choice: Choice) -> None:
    """Tells the user if a model does not keep its format, or hardly fits."""
    if not choice.fits or choice == Choice(graph.weights):
        return
    if choice.is_tight:
        why = "the best format that the swarm has memory for, though with little room to train it"
    else:
        why = f"since {graph.weights} would not leave the swarm enough memory to train it"
    logger.warning(
        "%s gets weights in %s, %s; --weights overrides this", graph.name, choice.weights, why
    )


async def check_room(session: Session, graph: CompiledGraph) -> None:
    """Raises UsageError if a network does not fit. Other obstacles are left to its submission."""
    await submission.members_for(session, await session.policy(), graph)
    async with suggesting_format(session):
        await submission.check_fit(session, graph, {})
