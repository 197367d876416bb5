"""The machines that may still train in a round, while the planner narrows them down. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from p2pnet.rounds.planning.community_view import Machine, Machines
from p2pnet.rounds.planning.round_plan import Idle, Wait, WaitsFor


@dataclass(frozen=True, slots=True)
class Candidates:
    """A machine leaves `machines` only by entering `idle`, so none is dropped without a reason."""

    machines: Machines
    idle: Mapping[str, Idle]

    @property
    def trusted(self) -> list[str]:
        """The trusted nodes among them."""
        return [peer for peer, each in self.machines.items() if each.is_trusted]

    @property
    def volunteers(self) -> list[str]:
        """The other machines among them."""
        return [peer for peer, each in self.machines.items() if not each.is_trusted]

    def only(self, peers: Iterable[str], *, others: Idle) -> Candidates:
        """Keeps these peers, in this order."""
        kept = {peer: self.machines[peer] for peer in peers}
        dropped = {peer: others for peer in self.machines if peer not in kept}
        return Candidates(kept, {**self.idle, **dropped})

    def without(self, reason: Idle, applies: Callable[[Machine], bool]) -> Candidates:
        """Drops the machines to which a reason applies."""
        kept = (peer for peer, each in self.machines.items() if not applies(each))
        return self.only(kept, others=reason)

    def wait_for(self, reason: WaitsFor) -> Wait:
        """The answer if none of them trains yet."""
        return Wait(reason, self.only((), others=Idle.ROUND_WAITS).idle)
