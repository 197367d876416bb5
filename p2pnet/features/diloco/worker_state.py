"""What a host has of the rounds that it takes part in, and what is under way for them."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from p2pnet.base import keys
from p2pnet.errors import RefusedError
from p2pnet.features.diloco import rounds
from p2pnet.features.diloco.inner_loop import Data, InnerLoop, RoundStart
from p2pnet.log.network_log import Log
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1 import common_pb2, pnode_pb2
from p2pnet.vnode.hosting.hosted_network import HostedNetwork

FETCHED_AT_ONCE = 4


@dataclass(frozen=True, slots=True)
class RoundBase:
    """What a round begins with here. `refs`, `told`, `base`: see `rounds.base_of`."""

    net: HostedNetwork
    start: RoundStart
    dataset: str
    refs: Mapping[str, common_pb2.BlobRef]
    told: tuple[common_pb2.Signed, ...]

    @property
    def base(self) -> bytes:
        """What names it."""
        return rounds.base_of(self.start.step, self.refs, self.told)

    def then(self, step: int, states: Mapping[str, bytes]) -> RoundBase:
        """What the next round begins with, if nobody says anything else. Slow."""
        made = {it: common_pb2.BlobRef(digest=keys.sha256(data)) for it, data in states.items()}
        start = replace(self.start, step=step, states={**self.start.states, **states})
        return replace(self, start=start, refs={**self.refs, **made})


@dataclass(slots=True)
class Part:
    """This host's part of a round.

    Attributes:
        begun: what the round begins with; None: not here yet. `foreseen`: what it should be.
        work: fetching or folding.
        trains: makes the unit, of so many samples in each step.
        steps, seconds, unit: how far this host is, how long that took, and what it has made.
        updates: those that are here, by peer, with how many samples each is of; others are
            `coming`, in their turns.
        asked, folded: which units are to be folded, and what came of it.
        stored: digests of what was stored for it.
    """

    after_step: int = -1
    begun: RoundBase | None = None
    foreseen: RoundBase | None = None
    work: asyncio.Task[None] | None = None
    trains: asyncio.Task[None] | None = None
    samples: int = 0
    steps: int = 0
    seconds: float = 0.0
    unit: common_pb2.Signed | None = None
    updates: dict[str, tuple[int, bytes]] = field(default_factory=dict)
    coming: dict[str, asyncio.Task[None]] = field(default_factory=dict)
    turns: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(FETCHED_AT_ONCE))
    asked: tuple[bytes, ...] = ()
    folded: pnode_pb2.RoundReply | None = None
    stored: list[bytes] = field(default_factory=list)
    problem: RefusedError | None = None

    def cancel(self) -> None:
        """Ends what is under way."""
        for work in filter(None, (self.work, self.trains, *self.coming.values())):
            work.cancel()


@dataclass(slots=True)
class WorkerNetwork:
    """A network that is trained here.

    Attributes:
        caller: the network's orchestrator; "": nobody has shown that yet.
        part: of the present round; `ahead`: of the next one, while that is being committed.
        alone: what trains it here; `again`: where that repeats what another peer has trained.
        repeats, repeated: another peer's unit, and what has come of it here.
        turn: held during an inner loop, as there is memory for one.
        stored: digests of what was stored for earlier rounds.
    """

    log: Log
    alone: InnerLoop
    caller: str = ""
    until: float = 0.0
    part: Part = field(default_factory=Part)
    ahead: Part | None = None
    again: asyncio.Task[None] | None = None
    repeats: bytes = b""
    repeated: common_pb2.Signed | None = None
    dataset: OpenDataset | None = None
    data: Data | None = None  # this host's parts of it
    turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    stored: list[list[bytes]] = field(default_factory=list)

    def turn_to(self, after_step: int) -> Part:
        """Another round begins, unless it has begun ahead."""
        ahead, before = self.drop_ahead(after_step), self.part
        before.cancel()
        self.stored.append(before.stored)
        self.part = ahead or Part(after_step)
        return self.part

    def drop_ahead(self, but: int = -1) -> Part | None:
        """Gives up the next round, unless it is the one after step `but`, which it returns."""
        ahead, self.ahead = self.ahead, None
        if ahead is None or ahead.after_step == but:
            return ahead
        ahead.cancel()
        self.stored.append(ahead.stored)
        return None
