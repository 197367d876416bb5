"""Decides how far each member of a community is trusted. Sans-I/O.

The other modules never ask whether a peer is a trusted node. They ask what they need to know:

* Who answers for it? `Trust.group_of`
* May it train? `Trust.may_train`
* How often is it verified? `Trust.verification_rate`, `Trust.is_screened`, `Trust.must_be_refereed`
* May it referee, aggregate, or set a round's deadlines? The attributes of `Trust`
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from enum import StrEnum
from typing import Protocol

from p2pnet.base.core import keep_latest
from p2pnet.graph.settings import ALL, SOME, UPDATES_VERIFIED_MIN
from p2pnet.orchestrator.training.verifier import Verifier
from p2pnet.records.invitations import invitation_in
from p2pnet.records.policy import Policy
from p2pnet.records.seats import SeatLookup
from p2pnet.rounds.community.orchestrator.referee_record import RefereeRecord
from p2pnet.rounds.community.orchestrator.results import Result
from p2pnet.rounds.orchestrator.participants import Participant
from p2pnet.v1.orchestrator_pb2 import Standing
from p2pnet.verification.reputation import Reputation
from p2pnet.verification.standings import GROUPS_MAX, Standings

REGISTERED_RATE = 0.1  # the share of a registered machine's updates that is verified at random


class Status(StrEnum):
    """A member's status. The values are on the wire, and `p2pnet status` keeps this order."""

    TRUSTED = "trusted"  # the charter names it
    STANDING = "standing"  # it holds its group's right to train
    NEWCOMER = "newcomer"  # it may earn that right, with a result that is reproduced
    QUARANTINED = "quarantined"  # it has returned a false result
    SUSPENDED = "suspended"  # another machine of its group has done so, or it is banned
    NO_STANDING = "none"  # its group is not known yet, or another machine represents it


class _StandingsReplica(Protocol):
    table: Standings


class TrustRecords(Verifier, Protocol):
    """What a trusted node knows about members, for all of its community's networks."""

    reputation: Reputation

    @property
    def standings(self) -> _StandingsReplica:
        """Which groups have standing, and which have penalties."""

    @property
    def seats(self) -> SeatLookup:
        """Which machines have a seat of an invitation."""

    def policy(self) -> Policy:
        """The community's current charter."""

    def rng(self) -> random.Random:
        """Creates a source of randomness that no other peer can predict."""


class Trust:
    """The trust in the members that work on one network.

    Args:
        trusted: the network's trusted nodes.
        members: the live members, which the `Roster` keeps up to date.
        admits_by_seat: see `is_admitted_by_seat`.

    Attributes:
        exempt: the peers that need no standing, and whose updates count without a replay.
        referees: those whose replay settles a dispute, and whose speed sets a round's deadlines.
        aggregators: those that may hold the updates, apply the outer step and keep its states.
        witnesses: those that may attest the address from which a volunteer connects.
        referee_record: which referees have turned out to compute wrongly.
    """

    def __init__(
        self,
        trusted: tuple[str, ...],
        members: Mapping[str, Participant],
        records: TrustRecords,
        *,
        admits_by_seat: bool = False,
    ) -> None:
        self.exempt = trusted
        self.referees = trusted
        self.aggregators = trusted
        self.witnesses = trusted
        self.referee_record = RefereeRecord()
        self.standings = records.standings.table
        self.reputation = records.reputation
        self._policy = records.policy
        self._seats = records.seats
        self._members = members
        self._admits_by_seat = admits_by_seat
        self._groups: dict[str, str] = {}  # by volunteer
        self._candidates: dict[str, str] = {}  # by group: the newcomer that may earn its standing

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self._groups.keys() <= self._members.keys()
        assert not any(peer in self._groups for peer in self.exempt)
        assert all(peer in self.referees for peer in self.referee_record.faulty)
        self.referee_record.check()

    # Who answers for a peer?

    def group_of(self, peer: str) -> str:
        """The group that answers for a volunteer: its seat of an invitation, or else its subnet.

        Keys are free but these are not, so standing and penalties belong to groups. The result is
        empty for a trusted node, and for a volunteer that has not been identified yet.
        """
        if peer not in self._groups:
            return ""
        # A seat can be taken or revoked at any time, so it is looked up and not remembered.
        return self._seats.seat_of(peer) or self._groups[peer]

    def invitation_of(self, peer: str) -> str:
        """The invitation of a volunteer's seat, or "". One person may hold all of its seats."""
        return invitation_in(self._seats.seat_of(peer))

    @property
    def is_public(self) -> bool:
        """Whether the community has members that nobody has invited."""
        return not self._policy().is_private

    def is_invited(self, peer: str) -> bool:
        """Whether a peer is a trusted node, or has a seat."""
        return peer in self.exempt or bool(self._seats.seat_of(peer))

    def is_identified(self, peer: str) -> bool:
        """Whether it is known who answers for a peer."""
        return peer in self._groups or peer in self.exempt

    def identified(self, peer: str, group: str) -> None:
        """Records the group that a witness has attested for a volunteer."""
        self._groups[peer] = group

    def forget(self, peer: str) -> None:
        """Forgets a peer that has left, since it may return from another address."""
        group = self._groups.pop(peer, "")
        self._candidates.pop(group, None)

    # May it train?

    def may_train(self, peer: str) -> bool:
        """Whether a live peer may load the network and get work."""
        if not self.is_identified(peer):
            return False
        return self.status(peer) in (Status.TRUSTED, Status.STANDING, Status.NEWCOMER)

    def is_barred(self, peer: str) -> bool:
        """Whether a live peer may not train, and not merely because it is still unidentified."""
        return self.is_identified(peer) and not self.may_train(peer)

    def may_verify(self, peer: str) -> bool:
        """Whether a live peer's replay can confirm another's update."""
        status = self.status(peer)
        if status is Status.NEWCOMER:
            return self.is_admitted_by_seat(peer)
        return status in (Status.TRUSTED, Status.STANDING)

    def is_admitted_by_seat(self, peer: str) -> bool:
        """Whether a volunteer may work without a trial, since it already has a seat to lose."""
        has_seat = self._admits_by_seat and bool(self._seats.seat_of(peer))
        return has_seat and not self.standings.has_strikes(peer)

    def is_stranger(self, peer: str) -> bool:
        """Whether a live peer is a newcomer that no seat admits."""
        return self.status(peer) is Status.NEWCOMER and not self.is_admitted_by_seat(peer)

    def status(self, peer: str) -> Status:
        """A live peer's status. Until it is identified, that is the one that it had last."""
        if peer in self.exempt:
            return Status.TRUSTED
        penalty = self.penalty(peer)
        if penalty is not None and penalty.quarantined:
            return Status.QUARANTINED if penalty.peer_id == peer else Status.SUSPENDED
        if self.is_banned(peer):
            return Status.SUSPENDED
        group = self.group_of(peer)
        if self.standings.has_standing(peer, group):
            return Status.STANDING
        if group and self._represents(peer, group):
            return Status.NEWCOMER
        return Status.NO_STANDING

    def penalty(self, peer: str) -> Standing | None:
        """The quarantine or probation that is in force against a volunteer or its group."""
        return self.standings.penalty(peer, self.group_of(peer))

    def is_banned(self, peer: str) -> bool:
        """Whether a governor has banned a volunteer. That does not affect the rest of its group."""
        return self._seats.is_banned(peer)

    def is_faulty(self, peer: str) -> bool:
        """Whether a trusted node computes wrongly, which suspends all of its roles in rounds."""
        return peer in self.referee_record.faulty

    def _represents(self, peer: str, group: str) -> bool:
        """Whether a peer may earn its group's standing. The first to ask becomes the candidate."""
        if self._is_active(self.standings.holder(group), group):
            return False
        if not self._is_active(self._candidates.get(group, ""), group):
            keep_latest(self._candidates, group, peer, GROUPS_MAX)
        return self._candidates[group] == peer

    def _is_active(self, peer: str, group: str) -> bool:
        """Whether a peer is online and could work for this group."""
        return (
            peer in self._members
            and not self._members[peer].why
            and self.group_of(peer) in ("", group)
            and not self.standings.bars(peer)
            and not self.is_banned(peer)
        )

    # How often is it verified?

    @property
    def check_mode(self) -> str:
        """The charter's `check`: `ALL`, or for sampled verification `SOME`, which is "auto"."""
        community = self._policy()
        is_sampled = community.charter is not None and community.terms.check == SOME
        return SOME if is_sampled else ALL

    @property
    def verifiers_per_update(self) -> int:
        """How many volunteers must reproduce an update that is verified."""
        community = self._policy()
        return 1 if community.charter is None else max(1, community.terms.verifiers)

    @property
    def samples_registered(self) -> bool:
        """Whether the charter allows verifying only a sample of registered machines' updates."""
        community = self._policy()
        return community.charter is not None and community.terms.sample_registered

    def is_screened(self, peer: str) -> bool:
        """Whether a volunteer is sampled as a registered machine, and so must pass the screens."""
        return self.samples_registered and self._seats.is_registered(peer)

    def is_vouched_for(self, peer: str) -> bool:
        """Whether a governor's word counts for a machine: only until it returns a wrong result."""
        return self.is_screened(peer) and not self.standings.has_strikes(peer)

    def verification_rate(self, peer: str) -> float:
        """The probability that an update of a volunteer with standing is verified.

        With `check: auto` it falls with each right result. Each orchestrator keeps its own count,
        so one that takes over begins by verifying all updates of the peers that it does not know.
        """
        if self.is_screened(peer):
            return REGISTERED_RATE if self.is_vouched_for(peer) else 1.0
        if self.check_mode == ALL:
            return 1.0
        return max(UPDATES_VERIFIED_MIN, self.reputation.rate(peer))

    def has_standing(self, result: Result) -> bool:
        """Whether the author of a result has standing in the group from which it was sent."""
        return self.standings.has_standing(result.peer, result.group)

    def has_stake(self, result: Result) -> bool:
        """Whether the author of a result has standing or a seat, which a wrong result costs it."""
        return self.has_standing(result) or self.is_admitted_by_seat(result.peer)

    def must_be_refereed(self, update: Result) -> bool:
        """Whether only a referee's replay can make a volunteer's update count.

        While the referees are doubted nobody is penalized, so a false update would cost nothing.
        """
        return not self.has_stake(update) or self.referee_record.are_doubted
