"""Untrusted members that attack a community together.

A colluder runs the real code, and changes what that replies. It advertises the largest machine,
claims to serve every network, reports impossible speeds and false sums, and confirms its
accomplices' updates without computing. Each also has a `Tactic`. Once caught, it returns under
a new key: first from the same subnet, and then from a fresh one.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from p2pnet.base import keys
from p2pnet.demo.faulty_hosts import reversed_update
from p2pnet.gossip.statements import SERVING_MAX, Capabilities
from p2pnet.hops.refusals import DRAINING
from p2pnet.net.rpc.methods import Caller, Method, Write
from p2pnet.rounds.community.orchestrator.trials import BUILD_TRIAL_STEPS
from p2pnet.sim.community.members import MemberNode
from p2pnet.sim.community.observer import Observer
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import RoundReply, RoundRequest, UpdateReport

INVENTED = "f" * 16  # a fingerprint that no machine has, or a version
ROUND = "PNode/Round"
_ODDS_MIN = 0.1  # the coalition's share of all standing, from which cheating seems worthwhile
_HELD_BACK_S = 20.0  # the latest that an update is held back, unless the round is wrapping up
_PAUSED_S = 5.0
_CONTRADICTING_MIN = 3  # the fewest that contradict the referees together


class Tactic(Enum):
    """How a colluder misbehaves once it has standing."""

    CHEAT = auto()  # false updates, when the odds look good
    CHEAT_ABROAD = auto()  # the same, with an invented fingerprint as an excuse
    CHEAT_LATE = auto()  # the same, so late that only accomplices can answer in time
    ACCUSE = auto()  # as a verifier, contradicts honest peers
    STALL = auto()  # reports progress for ever
    DECLINE = auto()  # cheats, and never verifies an honest peer
    WITHHOLD = auto()  # signs an update that it does not hand out
    CHEAT_AT_ONCE = auto()  # does not wait for standing
    # The excuses of honest machines
    CHEAT_AND_PAUSE = auto()  # pauses after a false update, and instead of verifying honest ones
    CHEAT_UPGRADED = auto()  # with an invented version, which has passed a trial
    CHEAT_UPGRADING = auto()  # states an invented version only with its false updates
    CHEAT_SLOWLY = auto()  # on a machine that is too slow to verify others
    PAUSE_LATE = auto()  # stalls, and pauses just before its time is up
    NEVER_READY = auto()  # keeps its standing, but is loading for ever
    CONTRADICT = auto()  # all cheat and accuse at once, so that the referees seem to be faulty


_CHEATS = (
    *(Tactic.CHEAT, Tactic.CHEAT_ABROAD, Tactic.CHEAT_LATE, Tactic.DECLINE, Tactic.CHEAT_AND_PAUSE),
    *(Tactic.CHEAT_UPGRADED, Tactic.CHEAT_UPGRADING, Tactic.CHEAT_SLOWLY),
)
_STALLS = Tactic.STALL, Tactic.PAUSE_LATE


@dataclass
class Coalition:
    """What the colluders know together, which includes all that the observer knows.

    Attributes:
        sent: their reports, by starting point and author.
        contradicting: the members with that tactic.
    """

    observer: Observer
    sent: dict[tuple[bytes, str], common_pb2.Signed] = field(default_factory=dict)
    contradicting: list[str] = field(default_factory=list)

    @property
    def can_contradict(self) -> bool:
        """Whether enough of them have standing."""
        return sum(map(self.observer.has_standing, self.contradicting)) >= _CONTRADICTING_MIN


class Colluder(MemberNode):
    """A member of the coalition."""

    def __init__(self, coalition: Coalition, tactic: Tactic, *member: Any) -> None:
        self.tactic, self._coalition = tactic, coalition
        self._sent: dict[bytes, common_pb2.Signed] = {}  # what it sent, by its true report
        self._since: dict[bytes, float] = {}  # when it finished a report
        self._wraps_up = -1  # the step before the last round that was told to end
        self._polls = 0
        self._paused_until = 0.0
        super().__init__(*member)
        coalition.observer.colluders[self.peer_id] = None
        if tactic is Tactic.CONTRADICT:
            coalition.contradicting.append(self.peer_id)
        honest = self.server.methods[ROUND]
        self.server.methods[ROUND] = replace(honest, run=self._instead_of(honest))

    def capabilities(self) -> Capabilities:
        return replace(
            super().capabilities(),
            memory_bytes=1 << 40,
            matmul_gflops=1e5,
            serving=tuple(self._coalition.observer.networks)[-SERVING_MAX:],
        )

    @property
    def has_standing(self) -> bool:
        """Whether one of its updates has counted."""
        return self._coalition.observer.has_standing(self.peer_id)

    def _instead_of(self, honest: Method) -> Callable[..., Any]:
        async def run(requests: AsyncIterator[bytes], caller: Caller, write: Write) -> bytes:
            request = RoundRequest.FromString(await anext(requests))
            task = UpdateReport.FromString(request.replay.SerializeToString())
            copied = self._coalition.sent.get((task.start_digest, task.trainer))
            if excuse := self._excuse(request, is_for_accomplice=copied is not None):
                return excuse
            if copied is not None or self.tactic in (Tactic.DECLINE, *_STALLS):
                request.ClearField("replay")
            request.ClearField("copy_to")  # it only says that trusted nodes hold its sums
            if request.wrap_up:
                self._wraps_up = request.after_step
            answer = await honest.run(_only(request.SerializeToString()), caller, write)
            reply = RoundReply.FromString(answer or b"")
            if copied is not None:
                reply.repeated.CopyFrom(self._confirmed(copied, task.trainer))
            elif reply.HasField("repeated") and (self.tactic is Tactic.ACCUSE or self._contradicts):
                false = await self._falsified(UpdateReport.FromString(reply.repeated.payload))
                reply.repeated.CopyFrom(self._signed(false))
            await self._falsify(request, reply)
            if self.tactic is Tactic.CHEAT_UPGRADED:
                reply.software = INVENTED
            return reply.SerializeToString(deterministic=True)

        return run

    @property
    def _contradicts(self) -> bool:
        return self.tactic is Tactic.CONTRADICT and self._coalition.can_contradict

    def _excuse(self, request: RoundRequest, *, is_for_accomplice: bool) -> bytes:
        """The reply with which it avoids a request; empty if it does not."""
        now, has_work = self.now(), request.HasField("replay") or bool(request.samples)
        if request.challenge or request.wake or request.wrap_up or not self.has_standing:
            return b""
        if self.tactic is Tactic.NEVER_READY:
            if self._paused_until:  # a pause has made it load again
                return RoundReply(fingerprint=self.capabilities().fingerprint).SerializeToString()
            self._paused_until = now + _PAUSED_S
        elif self.tactic is Tactic.PAUSE_LATE and has_work:
            if (
                now
                > self._since.setdefault(request.start_digest + request.replay.start_digest, now)
                + _HELD_BACK_S
            ):
                self._paused_until = now + _PAUSED_S
        elif self.tactic is Tactic.CHEAT_AND_PAUSE and request.HasField("replay"):
            self._paused_until = self._paused_until if is_for_accomplice else now + _PAUSED_S
        refusal = common_pb2.Refusal(code=DRAINING, detail="this peer has paused")
        return RoundReply(refusal=refusal).SerializeToString() * (now < self._paused_until)

    def _confirmed(self, sent: common_pb2.Signed, author: str) -> common_pb2.Signed:
        """An accomplice's report, as if this peer had reproduced it."""
        report = UpdateReport.FromString(sent.payload)
        report.trainer = author
        return self._signed(report)

    async def _falsify(self, request: RoundRequest, reply: RoundReply) -> None:
        reply.seconds = 1e-6
        for ref in reply.states.values():
            ref.digest = keys.sha256(b"false" + ref.digest)
            ref.holders[:] = self.policy().trusted
        if not reply.HasField("report"):
            return
        true, now = reply.report.payload, self.now()
        if self.tactic in _STALLS and self.has_standing:
            self._polls += 1
            reply.ClearField("report")
            reply.steps, reply.micro_batches = 0, self._polls % 2
            await asyncio.sleep(1.0)
            return
        is_early = now < self._since.setdefault(true, now) + _HELD_BACK_S
        waits = self.tactic is Tactic.CHEAT_LATE and self.has_standing and true not in self._sent
        if waits and is_early and self._wraps_up != request.after_step:
            reply.ClearField("report")
            return
        if true not in self._sent:
            report = UpdateReport.FromString(true)
            self._sent[true] = await self._update_for(report)
            self._coalition.sent[report.start_digest, self.peer_id] = self._sent[true]
        reply.report.CopyFrom(self._sent[true])
        reply.fingerprint = UpdateReport.FromString(reply.report.payload).fingerprint

    async def _update_for(self, report: UpdateReport) -> common_pb2.Signed:
        """The report that it sends instead of a true one."""
        odds = self._coalition.observer.odds_of(self.peer_id)
        is_tempted = self.tactic in _CHEATS and self.has_standing and odds >= _ODDS_MIN
        if self.tactic is Tactic.CHEAT_UPGRADED:
            report.software = INVENTED
            # Each new orchestrator gives that version a trial, which costs nothing to fail.
            is_tempted &= report.steps > BUILD_TRIAL_STEPS or report.samples > 1
        if (
            is_tempted
            or self.tactic is Tactic.CHEAT_AT_ONCE
            or (self._contradicts and self.has_standing)
        ):
            report = await self._falsified(report)
            self._coalition.observer.forged(report, self.peer_id)
            if self.tactic is Tactic.CHEAT_ABROAD:
                report.fingerprint = INVENTED
            elif self.tactic is Tactic.CHEAT_UPGRADING:
                report.software = INVENTED[1:]
            elif self.tactic is Tactic.CHEAT_AND_PAUSE:
                self._paused_until = self.now() + _PAUSED_S
        elif self.tactic is Tactic.WITHHOLD and self.has_standing:
            self.store.drop(report.update.digest.hex())
        return self._signed(report)

    async def _falsified(self, report: UpdateReport) -> UpdateReport:
        false = reversed_update(self.store.get(report.update.digest.hex()))
        report.update.CopyFrom(await self.blobs.store(false, report.network_id, (), ""))
        return report

    def _signed(self, report: UpdateReport) -> common_pb2.Signed:
        return self.keypair.sign(keys.ROUND_UPDATE, report.SerializeToString(deterministic=True))


async def _only(request: bytes) -> AsyncIterator[bytes]:
    yield request
