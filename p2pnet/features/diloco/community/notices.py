"""Says why a member is left out, until when, and what its owner can do. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable

from p2pnet.base.keys import short
from p2pnet.features.diloco.community.roster import (
    NEWCOMER,
    NO_STANDING,
    QUARANTINED,
    STANDING,
    SUSPENDED,
    TRUSTED,
    Roster,
)
from p2pnet.features.verification.standings import Standings
from p2pnet.hops.refusals import NO_MEMORY
from p2pnet.net.origins import VIA
from p2pnet.v1.common_pb2 import Notice
from p2pnet.v1.orchestrator_pb2 import VolunteerStatus

ROWS_LISTED_MAX = 1024  # live peers in a status, and as many absent ones in quarantine

NO_VOLUNTEERS = (
    "only trusted nodes train it: volunteers would need its weights, and `export` is restricted"
)
DOUBTED = (
    "trusted nodes cannot reproduce most volunteers' results, so nobody is penalized for now: "
    "test their memory, and update p2pnet on them"
)
FAULTY = (
    "it computes wrongly: another trusted node and a volunteer agree on a different result, so it "
    "is left out until it reproduces committed updates"
)
_CHECK = "test this machine's memory, undo any overclocking, and update p2pnet"
_UNSEEN = "no trusted node has seen its address yet"
_UNTESTED = "its software or device differs from the trusted nodes', so it must first pass a trial"
_UNLIKE = "its software or device gets other results than the trusted nodes'"
_LATE = "it sits out some rounds, because its work was late or unusable"
_INTERRUPTED = "it sits out a round or two, because its work was interrupted"
_PROBATION = "trusted nodes repeat all its updates for a while, since one was not reproduced"
_WAITS = "it must wait for a while, since one of its results was not reproduced"
_SHARED = "another machine in its subnet takes part"
_PROXIED = (
    "another node with its private address takes part: a proxy in front of a trusted node would "
    "hide all volunteers' addresses"
)
_RELAYED = (
    "it reaches trusted nodes only by a relay or hole punching, like another machine that takes "
    "part: a trusted node needs a public address"
)
_ADVICE = {
    FAULTY: _CHECK,
    _UNLIKE: "use their versions of p2pnet and torch, and their kind of device (`join --device`)",
    _LATE: "if that recurs, leave it more CPU time or bandwidth",
    _PROBATION: f"if that recurs, {_CHECK}",
    _WAITS: f"if that recurs, {_CHECK}",
    _SHARED: "run only the fastest machine of this subnet",
    _PROXIED: "tell the governors",
    _RELAYED: "tell the governors",
}


class Notices:
    """Explains one network's roster, to its members and in `status`.

    Args:
        name: the network's.
        why_idle: why a peer with standing is not asked to train; may be empty.
    """

    def __init__(
        self, name: str, roster: Roster, standings: Standings, why_idle: Callable[[str], str]
    ) -> None:
        self._name = name
        self._roster, self._standings, self._why_idle = roster, standings, why_idle

    @property
    def note(self) -> str:
        """What the governors should know; may be empty."""
        referees = self._roster.referees
        notes = [f"the trusted node {short(peer)} computes wrongly" for peer in referees.faulty]
        notes += [DOUBTED] * referees.are_doubted
        return "; ".join(notes + [NO_VOLUNTEERS] * (not self._roster.admits_volunteers))

    def notice_for(self, peer: str) -> Notice:
        """What a live peer is told with its next poll."""
        roster, worker = self._roster, self._roster.by_peer[peer]
        status, group = roster.status(peer), roster.groups.get(peer, "")
        why = self._why(peer, status)
        notice = Notice(standing=status, why="" if why == _UNSEEN else why)
        notice.advice = _ADVICE.get(why, "")
        if status != TRUSTED and (penalty := self._standings.penalty(peer, group)) is not None:
            notice.seconds_left = self._standings.seconds_left(penalty)
            if penalty.quarantined:
                lift = (
                    f"ask a governor to run `p2pnet quarantine lift {self._name} {penalty.peer_id}`"
                )
                notice.advice = f"{_CHECK}; then {lift}" if status == QUARANTINED else lift
        elif why in (_LATE, _INTERRUPTED) and (bench := roster.bench(peer)) is not None:
            notice.rounds_left = max(1, bench.until_round - roster.round)
        elif worker.code == NO_MEMORY:
            notice.why, notice.advice = worker.why, "contribute more memory with `join --memory`"
        return notice

    def rows(self) -> list[VolunteerStatus]:
        """Every live peer's standing, the useful ones first, and the absent ones in quarantine."""
        rows = [self._row(peer, self._roster.status(peer)) for peer in self._roster.by_peer]
        order = TRUSTED, STANDING, NEWCOMER, QUARANTINED, SUSPENDED, NO_STANDING
        rows.sort(key=lambda row: (order.index(row.standing), row.peer_id))
        listed = {row.peer_id: row for row in rows[:ROWS_LISTED_MAX]}
        for penalty in self._standings.quarantines()[:ROWS_LISTED_MAX]:
            if (peer := penalty.peer_id) not in listed:
                listed[peer] = self._row(peer, QUARANTINED)
        return list(listed.values())

    def _row(self, peer: str, status: str) -> VolunteerStatus:
        roster = self._roster
        row = VolunteerStatus(peer_id=peer, standing=status, why=self._why(peer, status))
        penalty = self._standings.penalty(peer, roster.groups.get(peer, ""))
        if penalty is not None and status != TRUSTED:
            row.until_ms = penalty.until_ms
            row.times = penalty.strikes if status == QUARANTINED else 0
        if status not in (QUARANTINED, SUSPENDED):
            whys = roster.rejected.get(peer, "") if status != NO_STANDING else "", row.why
            row.why = roster.by_peer[peer].why or "; ".join(filter(None, whys))
        return row

    def _why(self, peer: str, status: str) -> str:
        """Why the orchestrator leaves a peer out; may be empty."""
        roster, group = self._roster, self._roster.groups.get(peer, "")
        if status == TRUSTED:
            return FAULTY if peer in roster.referees.faulty else ""
        if status == QUARANTINED:
            return "it returned a false result"
        if status == SUSPENDED and (penalty := self._standings.penalty(peer, group)) is not None:
            return f"its subnet has lost its standing through {short(penalty.peer_id)}"
        if status == NO_STANDING and not group:
            return _UNSEEN
        if status == NO_STANDING:
            return _RELAYED if group.startswith(VIA) else _SHARED if "/" in group else _PROXIED
        if roster.is_on_probation(peer):
            return _WAITS if roster.has_trials else _PROBATION
        if not roster.builds.is_admitted(peer):
            return _UNLIKE if roster.builds.has_failed(peer) else _UNTESTED
        if (bench := roster.bench(peer)) is not None:
            return _LATE if bench.is_for_fault else _INTERRUPTED
        if status == NEWCOMER:
            return "a trusted node must repeat its first update"
        return self._why_idle(peer)
