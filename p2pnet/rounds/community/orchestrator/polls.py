"""Schedules the orchestrator's calls to a community's members. Sans-I/O.

A member that may not train is only told why, and asked who answers for it. Such members are polled
a few at a time, so that a flood of new keys cannot delay the peers that have standing.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Container

from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.records.observed_addresses import open_observed_address
from p2pnet.rounds import rounds
from p2pnet.rounds.algorithm.assignments import assignment_in
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.trust import Status
from p2pnet.rounds.timings import IDLE_POLL_S, RESERVE_POLL_S, STRANGER_POLL_S
from p2pnet.v1 import common_pb2
from p2pnet.v1.pnode_pb2 import RoundRequest

UNADMITTED_MAX = 64  # of the members that may not train, this many are polled at once


class Polls:
    """The polls of one network's members.

    Args:
        challenge: unpredictable bytes, which show that an observed address is fresh.
        notice_for: says why a peer is left out.
    """

    def __init__(
        self,
        network: ControllerState,
        roster: Roster,
        challenge: bytes,
        notice_for: Callable[[str], common_pb2.Notice],
    ) -> None:
        self._notice_for = notice_for
        self._network = network
        self._roster = roster
        self._trust = roster.trust
        self._challenge = challenge
        self._asked: dict[str, RoundRequest] = {}  # the work that each peer was last told of
        self._woken: dict[str, None] = {}  # since their last poll began
        self._commits: dict[str, int] = {}  # the step of the commit that each peer has or fetches

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self._commits.keys() <= self._asked.keys()

    def deadline(self) -> float:
        """When `send` must be called next."""
        has_room = self._room() > 0
        times = (
            worker.at
            for peer, worker in self._roster.by_peer.items()
            if not worker.is_polled and (has_room or not self._is_unadmitted(peer))
        )
        return min(times, default=math.inf)

    def send(
        self,
        involved: Container[str],
        work_of: Callable[[str], RoundRequest],
        complete: Callable[[str, RoundRequest], None],
    ) -> None:
        """Polls the peers that are due, or have new work.

        Args:
            work_of: says what an `involved` peer should do.
            complete: adds to a request what the peer needs for that work.
        """
        roster = self._roster
        for table in (self._asked, self._woken, self._commits):
            for peer in table.keys() - roster.by_peer.keys():
                del table[peer]

        def order(peer: str) -> tuple[bool, float]:
            return self._trust.status(peer) is not Status.STANDING, roster.by_peer[peer].at

        due = self._due(involved, work_of)
        room = self._room() if due else 0
        for peer in sorted(due, key=order):
            if self._is_unadmitted(peer):
                if room <= 0:
                    continue
                room -= 1
            if self._trust.may_train(peer):
                self._ask_for_work(peer, due[peer], complete)
            else:
                roster.by_peer[peer].ready = False
                notice = self._notice_for(peer)
                roster.poll(peer, RoundRequest(challenge=self._challenge, notice=notice))

    def _due(
        self, involved: Container[str], work_of: Callable[[str], RoundRequest]
    ) -> dict[str, RoundRequest | None]:
        """The peers to poll now, with their work. Wakes those whose open poll is out of date."""
        due: dict[str, RoundRequest | None] = {}
        for peer, worker in self._roster.by_peer.items():
            work = work_of(peer) if peer in involved and self._trust.may_train(peer) else None
            is_new = work is not None and not worker.why and work != self._asked.get(peer)
            if not worker.is_polled:
                if is_new or self._network.now >= worker.at:
                    due[peer] = work
            elif work is not None and is_new and self._should_wake(peer, work):
                self._woken[peer] = None
                self._roster.tell(peer, RoundRequest(wake=True))
        return due

    def address_observed(self, peer: str, signed: common_pb2.Signed) -> None:
        """Takes a witness's statement on a peer's group. Raises MalformedError, ForgedError."""
        trust, worker = self._trust, self._roster.by_peer[peer]
        knows_its_status = trust.is_identified(peer)
        trust.identified(
            peer, open_observed_address(signed, peer, self._challenge, trust.witnesses)
        )
        worker.at = self._network.now
        if knows_its_status and not trust.may_train(peer):
            worker.at += STRANGER_POLL_S

    def was_woken(self, peer: str) -> bool:
        """Whether a peer's last poll was ended because it has new work."""
        return peer in self._woken

    def slow_down(self, peer: str, *, is_reserve: bool) -> None:
        """Polls a ready peer seldom, until it has work."""
        every_s = RESERVE_POLL_S if is_reserve else IDLE_POLL_S
        self._roster.by_peer[peer].at = self._network.now + every_s

    def start_afresh(self, *peers: str) -> None:
        """Has these peers load the last commit, even if they have no work."""
        for peer in peers:
            self._commits.pop(peer, None)

    def _should_wake(self, peer: str, work: RoundRequest) -> bool:
        """Whether to end a peer's long poll for its new work.

        A verifier hears of the next round's weights seconds later, so that trainers get them first.
        """
        if peer in self._woken:
            return False
        replay = self._asked.get(peer, RoundRequest()).replay
        only_verifies = work.HasField("replay") and assignment_in(work) is None
        return peer in self._trust.aggregators or not (only_verifies and work.replay == replay)

    def _is_unadmitted(self, peer: str) -> bool:
        return not self._roster.by_peer[peer].ready and not self._trust.may_train(peer)

    def _room(self) -> int:
        workers = self._roster.by_peer.items()
        return UNADMITTED_MAX - sum(
            each.is_polled and self._is_unadmitted(p) for p, each in workers
        )

    def _ask_for_work(
        self, peer: str, work: RoundRequest | None, complete: Callable[[str, RoundRequest], None]
    ) -> None:
        """Polls a peer that may train. Without work it keeps its commit, or finishes fetching."""
        network, request = self._network, RoundRequest()
        self._asked[peer] = work or RoundRequest()
        self._woken.pop(peer, None)
        if work is None:
            request.after_step = self._commits.setdefault(peer, network.committed_step)
        else:
            request.CopyFrom(work)
            complete(peer, request)
            self._commits[peer] = work.after_step
        request.has_standing = self._trust.status(peer) is not Status.NEWCOMER
        request.notice.CopyFrom(self._notice_for(peer))
        request.job = rounds.job_digest(rounds.job_statements(network.history))
        self._roster.poll(peer, request)
