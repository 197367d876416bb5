"""Fault injection for a node started with `join --faults`: breakpoints and wrong results."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.vnode.hosting.breakpoints import Breakpoints


class Faults(Breakpoints):
    """Breakpoints that can be armed, plus corruption of the host's results on command.

    Args:
        false_updates: when its updates in rounds are false: "always", "with-standing", or "".
    """

    def __init__(self, emit: Callable[..., None], false_updates: str = "") -> None:
        super().__init__(True, emit)
        self._false_updates = false_updates
        self._fault = "", 0

    def make_runner(self, graph: CompiledGraph, vnodes: Sequence[str], device: str) -> Any:
        """Creates a stage runner that can be made faulty. Imports torch."""
        from p2pnet.demo.faulty_hosts import FaultyRunner

        return FaultyRunner(graph, vnodes, device, lambda: self._fault)

    def pseudo_gradient(self, update: bytes, *, has_standing: bool) -> bytes:
        """Reverses the update, if this host is to return false ones."""
        from p2pnet.demo.faulty_hosts import reversed_update

        is_false = self._false_updates == "always" or (self._false_updates and has_standing)
        return reversed_update(update) if is_false else update

    def corrupt(self, fault: str, from_step: int) -> None:
        """Corrupts results from a step on, or stops if `fault` is "". Raises UsageError."""
        if fault not in ("", "larger"):
            raise UsageError(f"there is no fault {fault[:64]!r}: use larger")
        self._fault = fault, from_step
