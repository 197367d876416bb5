"""Says why a member is left out, until when, and what its owner can do. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable

from p2pnet.base.keys import short
from p2pnet.base.text import counted
from p2pnet.base.versions import VERSION
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.log.history import History
from p2pnet.log.unverified_updates import caught_text, unverified_of
from p2pnet.net.multiaddr import VIA
from p2pnet.rounds.community.orchestrator.roster import Roster
from p2pnet.rounds.community.orchestrator.trust import Status
from p2pnet.v1.common_pb2 import Notice
from p2pnet.v1.orchestrator_pb2 import VolunteerStatus

ROWS_LISTED_MAX = 1024  # live peers in a status, and as many absent ones in quarantine
CAUGHT_LISTED_MAX = 3

NO_VOLUNTEERS = (
    "only trusted nodes train it: volunteers would need its weights, and `export` is restricted"
)
NO_STRANGERS = "only trusted nodes and invited machines train it: its data is outside the mix"
DOUBTED = (
    "trusted nodes cannot reproduce most volunteers' results, so nobody is penalized for now: "
    "test their memory, and update p2pnet on them"
)
_ASK_FOR_SEAT = "ask a governor for a link from `p2pnet invite --machines N`, and join by that"
_CHECK = "test this machine's memory, undo any overclocking, and update p2pnet"

#: For each reason, why a member is left out, and what its owner can do.
REASONS = {
    Notice.FAULTY: (
        "it computes wrongly: another trusted node and a volunteer agree on a different result, so "
        "it is left out until it reproduces committed updates",
        _CHECK,
    ),
    Notice.FALSE_RESULT: ("it returned a false result", ""),
    Notice.ADDRESS_UNOBSERVED: ("no trusted node has seen its address yet", ""),
    Notice.RELAYED: (
        "it reaches trusted nodes only by a relay or hole punching, like another machine that "
        "takes part: a trusted node needs a public address",
        _ASK_FOR_SEAT,
    ),
    Notice.SHARED_SUBNET: (
        "another machine in its subnet takes part",
        _ASK_FOR_SEAT,
    ),
    Notice.PROXIED: (
        "another node with its private address takes part: a proxy in front of a trusted node "
        "would hide all volunteers' addresses",
        _ASK_FOR_SEAT,
    ),
    Notice.RETRIAL: (
        "it must wait for a while, since one of its results was not reproduced",
        f"if that recurs, {_CHECK}",
    ),
    Notice.UNTESTED: (
        "its software or device differs from the trusted nodes', so it must first pass a trial",
        "",
    ),
    Notice.RESULTS_DIFFER: (
        "its software or device gets other results than the trusted nodes'",
        f"use p2pnet {VERSION}, their version of torch, and their kind of device (`join --device`)",
    ),
    Notice.LATE: (
        "it sits out some rounds, because its work was late or unusable",
        "if that recurs, leave it more CPU time or bandwidth",
    ),
    Notice.INTERRUPTED: ("it sits out a round or two, because its work was interrupted", ""),
    Notice.FIRST_UPDATE: ("a trusted node must repeat its first update", ""),
}


class Notices:
    """Explains one network's roster, to its members and in `status`.

    Args:
        why_idle: why a peer with standing is not asked to train; may be empty.
    """

    def __init__(
        self, graph: CompiledGraph, roster: Roster, why_idle: Callable[[str], str]
    ) -> None:
        self._graph = graph
        self._roster = roster
        self._trust = roster.trust
        self._why_idle = why_idle

    def note(self, history: History) -> str:
        """What the governors should know; may be empty."""
        record = self._trust.referee_record
        notes = [f"the trusted node {short(peer)} computes wrongly" for peer in record.faulty]
        if record.are_doubted:
            notes.append(DOUBTED)
        if not self._roster.admits_volunteers:
            notes.append(NO_VOLUNTEERS)
        elif self._roster.excludes_strangers:
            notes.append(NO_STRANGERS)
        return "; ".join((*notes, *self._caught_notes(history)))

    def _caught_notes(self, history: History) -> list[str]:
        """Names the caught machines whose unverified updates are in the weights, earliest first."""
        commit = history.commit
        if commit is None or not commit.unverified:
            return []
        caught = [
            (peer, entry)
            for peer in self._trust.standings.offenders()
            if (entry := unverified_of(commit, peer)) is not None
        ]
        caught.sort(key=lambda each: each[1].first_step)
        notes = [
            caught_text(self._graph.name, short(peer), entry, history.earlier)
            for peer, entry in caught[:CAUGHT_LISTED_MAX]
        ]
        if more := len(caught) - len(notes):
            notes.append(f"those commits also contain such updates of {counted(more, 'other')}")
        return notes

    def notice_for(self, peer: str) -> Notice:
        """What a live peer is told with its next poll."""
        roster, worker = self._roster, self._roster.by_peer[peer]
        status, penalty = self._trust.status(peer), self._trust.penalty(peer)
        notice, backoff = self._explained(peer, status), roster.backoff(peer)
        if notice.reason == Notice.ADDRESS_UNOBSERVED:  # its answer to this poll ends that
            notice.why = ""
        if penalty is not None and status is not Status.TRUSTED:
            notice.seconds_left = self._trust.standings.seconds_left(penalty)
            if penalty.quarantined:
                command = f"p2pnet quarantine lift {self._graph.name} {penalty.peer_id}"
                lift = f"ask a governor to run `{command}`"
                notice.advice = f"{_CHECK}; then {lift}" if status is Status.QUARANTINED else lift
        elif backoff is not None and notice.reason in (Notice.LATE, Notice.INTERRUPTED):
            notice.rounds_left = max(1, backoff.until_round - roster.round)
        elif worker.code == NO_MEMORY:
            notice.reason, notice.why = Notice.OTHER, worker.why
            notice.advice = "contribute more memory with `join --memory`"
        return notice

    def why_left_out(self, peer: str) -> str:
        """What keeps a live peer from working for longer than a round; may be empty."""
        notice = self._explained(peer, self._trust.status(peer))
        is_passing = notice.reason in (Notice.ADDRESS_UNOBSERVED, Notice.FIRST_UPDATE)
        return self._roster.by_peer[peer].why or ("" if is_passing else notice.why)

    def rows(self) -> list[VolunteerStatus]:
        """The status of live peers, trainers first, and then of absent ones in quarantine."""
        rows = [self._row(peer, self._trust.status(peer)) for peer in self._roster.by_peer]
        order = list(Status)
        rows.sort(key=lambda row: (order.index(Status(row.standing)), row.peer_id))
        listed = {row.peer_id: row for row in rows[:ROWS_LISTED_MAX]}
        for penalty in self._trust.standings.quarantines()[:ROWS_LISTED_MAX]:
            if (peer := penalty.peer_id) not in listed:
                listed[peer] = self._row(peer, Status.QUARANTINED)
        return list(listed.values())

    def _row(self, peer: str, status: Status) -> VolunteerStatus:
        roster = self._roster
        row = VolunteerStatus(peer_id=peer, standing=status, why=self._explained(peer, status).why)
        penalty = self._trust.penalty(peer)
        if penalty is not None and status is not Status.TRUSTED:
            row.until_ms = penalty.until_ms
            row.times = penalty.strikes if status is Status.QUARANTINED else 0
        if status not in (Status.QUARANTINED, Status.SUSPENDED):
            whys = (
                roster.rejected.get(peer, "") if status is not Status.NO_STANDING else "",
                row.why,
            )
            row.why = roster.by_peer[peer].why or "; ".join(filter(None, whys))
        return row

    def _explained(self, peer: str, status: Status) -> Notice:
        """Why the orchestrator leaves a peer out; `why` may be empty."""
        notice, group = Notice(standing=status), self._trust.group_of(peer)
        if self._trust.is_banned(peer):
            notice.why = "a governor has banned it"
        elif status is Status.SUSPENDED and (penalty := self._trust.penalty(peer)) is not None:
            notice.why = f"its subnet has lost its standing through {short(penalty.peer_id)}"
        elif reason := self._reason(peer, status, group):
            notice.reason = reason
            notice.why, notice.advice = REASONS[reason]
        elif status is not Status.TRUSTED:
            notice.why = self._why_idle(peer)
        return notice

    def _reason(self, peer: str, status: Status, group: str) -> Notice.Reason:
        roster = self._roster
        if status is Status.TRUSTED:
            return Notice.FAULTY if self._trust.is_faulty(peer) else Notice.OTHER
        if status is Status.QUARANTINED:
            return Notice.FALSE_RESULT
        if status is Status.NO_STANDING and not group:
            return Notice.ADDRESS_UNOBSERVED
        if status is Status.NO_STANDING and group.startswith(VIA):
            return Notice.RELAYED
        if status is Status.NO_STANDING:
            return Notice.SHARED_SUBNET if "/" in group else Notice.PROXIED
        if self._trust.penalty(peer) is not None:
            return Notice.RETRIAL
        if not roster.builds.is_admitted(peer):
            return Notice.RESULTS_DIFFER if roster.builds.has_failed(peer) else Notice.UNTESTED
        if (backoff := roster.backoff(peer)) is not None:
            return Notice.LATE if backoff.is_for_fault else Notice.INTERRUPTED
        return Notice.FIRST_UPDATE if self._trust.is_stranger(peer) else Notice.OTHER
