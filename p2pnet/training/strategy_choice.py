"""Chooses a network's training strategy."""

from __future__ import annotations

from p2pnet.graph.compiled import CompiledGraph
from p2pnet.training.strategy import TrainingStrategy


def strategy_of(graph: CompiledGraph) -> TrainingStrategy:
    """Returns a network's strategy."""
    from p2pnet.training.round_strategy import DilocoStrategy

    return DilocoStrategy() if graph.rounds else TrainingStrategy()
