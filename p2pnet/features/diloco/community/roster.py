"""Who may take part in a community's rounds, and why the others may not. Sans-I/O."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.features.diloco.participants import IDLE_EVERY_S, Participant, Participants
from p2pnet.features.verification.standings import GROUPS_MAX, Standings
from p2pnet.hops.refusals import BAD_REQUEST, clip
from p2pnet.net.origins import VIA
from p2pnet.orchestrator.controller_state import ControllerState
from p2pnet.records.access import ANYONE
from p2pnet.v1.orchestrator_pb2 import VolunteerStatus

TRUSTED, STANDING, NEWCOMER, NONE = "trusted", "standing", "newcomer", "none"
SUSPENDED, QUARANTINED = "suspended", "quarantined"
OUTDATED = "its version of p2pnet cannot train this network: update it to take part"
MISSES_MAX = 10  # so a peer sits out at most 512 rounds
FORGIVEN = 1 / 8  # of a failure, by each update that counts
LISTED_MAX = 1024  # live peers in a status, and as many absent ones in quarantine


@dataclass(slots=True)
class _Bench:
    """An IP group's recent failures to deliver, and the last round that it sits out for them."""

    misses: float = 0.0
    until_round: int = 0


class Roster(Participants):
    """The live members, as candidates for one network's rounds.

    Attributes:
        groups: the IP group in which a trusted node has seen each volunteer.
        rejected: why a peer's last update did not count.
        round: the number of the current round.
        bases: the newest start whose weights each peer says that it has.
    """

    def __init__(self, network: ControllerState, standings: Standings) -> None:
        super().__init__(network)
        self.trusted = network.trusted
        self.groups: dict[str, str] = {}
        self.rejected: dict[str, str] = {}
        self.round = 0
        self.bases: dict[str, bytes] = {}
        self._standings = standings
        self._candidates: dict[str, str] = {}  # by group: who may earn its standing
        self._benches: dict[str, _Bench] = {}

    @property
    def admits_volunteers(self) -> bool:
        """Whether strangers may have the weights, without which they cannot train."""
        return self._network.access.export == ANYONE

    def restore_quarantines(self) -> None:
        """Adopts the log's verdicts, in case all trusted nodes that knew of them are gone."""
        self._standings.restore((*self._network.history.verdicts, *self._network.verdicts))

    def log_lifts(self) -> None:
        """Logs that governors have lifted quarantines, or the log would restore them one day."""
        network = self._network
        if lifts := self._standings.lifts((*network.history.verdicts, *network.verdicts)):
            network.verdicts += lifts
            network.flush_log()

    def follow_members(self) -> None:
        """Adds the members that have joined, and forgets those that are gone or leaving."""
        hosts, now = self._network.hosts, self._network.now
        admits = self.admits_volunteers
        here = {
            peer: None
            for peer in hosts.alive
            if not hosts.is_leaving(peer)
            and (peer in self.trusted or (admits and self._volunteers(peer)))
        }
        for peer in self.by_peer.keys() - here.keys():
            del self.by_peer[peer]
            self.rejected.pop(peer, None)
            self.bases.pop(peer, None)
            self._candidates.pop(self.groups.pop(peer, ""), None)
        for peer in here:
            if peer not in self.by_peer:
                self.by_peer[peer] = Participant(heard_at=now)
            if peer in hosts.members and not self._network.graph.is_known_to(hosts.members[peer]):
                worker = self.by_peer[peer]  # is never polled, so it cannot fail
                worker.why, worker.ready, worker.at = OUTDATED, False, now + IDLE_EVERY_S

    def present(self) -> dict[str, Participant]:
        """The live peers. Quarantines are the community's, and do not end at a step."""
        return self.by_peer

    def standing(self, peer: str) -> str:
        """A live peer's standing. Until it is seen, that is the one that it had last."""
        group = self.groups.get(peer, "")
        if peer in self.trusted:
            return TRUSTED
        if (penalty := self._standings.penalty(peer, group)) is not None and penalty.quarantined:
            return QUARANTINED if penalty.peer_id == peer else SUSPENDED
        if self._standings.has_standing(peer, group):
            return STANDING
        return NEWCOMER if group and self.represents(peer, group) else NONE

    def represents(self, peer: str, group: str) -> bool:
        """Whether a peer without standing is the one of its group that may earn it."""
        if self._is_active(self._standings.holder(group), group):
            return False
        if not self._is_active(self._candidates.get(group, ""), group):
            keep_latest(self._candidates, group, peer, GROUPS_MAX)
        return self._candidates[group] == peer

    def is_seen(self, peer: str) -> bool:
        """Whether a peer's IP group is known, or does not matter."""
        return peer in self.groups or peer in self.trusted

    def may_train(self, peer: str) -> bool:
        """Whether a live peer may load the network."""
        return self.is_seen(peer) and self.standing(peer) in (TRUSTED, STANDING, NEWCOMER)

    def ready(self, among: Iterable[str] | None = None) -> dict[str, str]:
        """The peers that can run an inner loop now, with their fingerprints."""
        workers = self.by_peer
        return {
            peer: workers[peer].kind
            for peer in (workers if among is None else among)
            if peer in workers and workers[peer].ready and self.may_train(peer)
        }

    def is_on_probation(self, peer: str) -> bool:
        """Whether a newcomer cannot gain standing yet."""
        return self._standings.penalty(peer, self.groups.get(peer, "")) is not None

    def pool(self) -> list[str]:
        """The peers among which verifiers are drawn.

        It has those that are not ready yet, or the quickest peers would verify each other.
        """
        return [
            peer
            for peer, each in self.by_peer.items()
            if not each.why and self.standing(peer) in (TRUSTED, STANDING) and not self.rests(peer)
        ]

    def rests(self, peer: str) -> bool:
        """Whether a peer sits out the current round, because its group has not delivered."""
        bench = self._benches.get(self.groups.get(peer, ""))
        return bench is not None and self.round <= bench.until_round

    def missed(self, group: str) -> None:
        """Has a group sit out one round, and twice as many with each further failure."""
        bench = self._benches.get(group) or _Bench()
        if group and self.round > bench.until_round:
            bench.misses = min(MISSES_MAX, bench.misses + 1)
            bench.until_round = self.round + int(2 ** (bench.misses - 1))
            keep_latest(self._benches, group, bench, GROUPS_MAX)

    def delivered(self, group: str) -> None:
        """Forgives part of a failure of a group that has done all its work in a round."""
        bench = self._benches.get(group)
        if bench is not None and self.round > bench.until_round:
            bench.misses = max(0, bench.misses - FORGIVEN)

    def refused(self, peer: str, code: int, reason: str, after_step: int) -> None:
        """See `Participants`. A volunteer's failure proves nothing about the job."""
        code = 0 if code == BAD_REQUEST and peer not in self.trusted else code
        super().refused(peer, code, clip(reason), after_step)

    def decides(self, peer: str) -> bool:
        """See `Participants`."""
        return peer in self.trusted

    def rows(self, why_idle: Callable[[str], str]) -> list[VolunteerStatus]:
        """Every live peer's standing, the useful ones first, and the absent ones in quarantine."""
        rows = [self._row(peer, self.standing(peer)) for peer in self.by_peer]
        for row in rows:
            row.why = row.why or (why_idle(row.peer_id) if row.standing == STANDING else "")
        order = TRUSTED, STANDING, NEWCOMER, QUARANTINED, SUSPENDED, NONE
        rows.sort(key=lambda row: (order.index(row.standing), row.peer_id))
        listed = {row.peer_id: row for row in rows[:LISTED_MAX]}
        for penalty in self._standings.quarantines()[:LISTED_MAX]:
            if (peer := penalty.peer_id) not in listed:
                listed[peer] = self._row(peer, QUARANTINED)
        return list(listed.values())

    def _volunteers(self, peer: str) -> bool:
        """Whether a member offers work. Polls would make a mere router load the runtime."""
        manifest, member = self._network.parsed_manifest, self._network.hosts.members.get(peer)
        return member is None or (
            member.community == manifest.community and member.memory_bytes > 0
        )

    def _is_active(self, peer: str, group: str) -> bool:
        is_here = peer in self.by_peer and not self.by_peer[peer].why
        is_in_group = self.groups.get(peer, group) == group
        return is_here and is_in_group and not self._standings.bars(peer)

    def _row(self, peer: str, standing: str) -> VolunteerStatus:
        row = VolunteerStatus(peer_id=peer, standing=standing)
        penalty = self._standings.penalty(peer, self.groups.get(peer, ""))
        if penalty is not None and standing != TRUSTED:
            row.until_ms = penalty.until_ms
        if penalty is not None and standing == QUARANTINED:
            row.why, row.times = "it returned a false result", penalty.strikes
        elif penalty is not None and standing == SUSPENDED:
            row.why = f"its subnet has lost its standing through {short(penalty.peer_id)}"
        else:
            row.why = self.by_peer[peer].why or self._why(peer, standing)
        return row

    def _why(self, peer: str, standing: str) -> str:
        group = self.groups.get(peer, "")
        if standing == NONE and not group:
            return "no trusted node has seen its address yet"
        if standing == NONE:
            return _RELAYED if group.startswith(VIA) else _SHARED if "/" in group else _PROXIED
        why = [self.rejected.get(peer, "")]
        if self.rests(peer):
            why.append("it sits out some rounds, because its work was late or unusable")
        elif standing == NEWCOMER and self.is_on_probation(peer):
            why.append(_PROBATION if self._network.graph.training_version == 1 else _WAITS)
        elif standing == NEWCOMER:
            why.append("a trusted node must repeat its first update")
        return "; ".join(filter(None, why))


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
