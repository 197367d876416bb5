"""A community's invitations, the machines that have their seats, and its bans. Sans-I/O.

Every trusted node has a replica. It is a state-based CRDT: invitations, seats and revocations are
only ever added, and of a machine's bans and liftings the last one wins. So replicas converge by
merging whole tables in any order.

Merging alone would let two nodes hand out the same last seat. So a node takes three steps:

1. It reserves a seat for the machine, and writes its table to a majority.
2. It then reads the tables of a majority.
3. It grants the seat only if all seats and reservations that it now knows fit the invitation.

Majorities intersect, so the node that finishes step 1 last sees all other claims in step 2. Two
nodes may both give way, and their machines then ask again. The majority is of the trusted nodes
that the invitation names, since majorities under two different charters need not intersect.

When a public community becomes private, its members get the seats of an invitation `for_members`.
Nobody has chosen them, so those seats only admit: their standing stays that of their subnets.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Protocol

from p2pnet.base.keys import is_peer_id
from p2pnet.errors import MalformedError, RefusedError
from p2pnet.records.invitations import Invitation, open_invitation
from p2pnet.records.policy import Policy
from p2pnet.v1.invitations_pb2 import (
    Ban,
    ClaimSeatReply,
    InvitationEntry,
    InvitationTable,
    SeatReservation,
)

INVITATIONS_MAX = 1024  # including revoked ones, which are remembered so that they cannot return
ALL_SEATS_MAX = 5000  # that are taken, or can still be
BANS_MAX = 4096  # including lifted ones
_BAN_BYTES_MAX = 256
BANNED_TEXT = "a governor has banned this machine from the community"
BANNED_ADVICE = "ask one to lift the ban, or run `p2pnet community leave`"


class SeatLookup(Protocol):
    """What a node's roles ask of its replica."""

    def seat_of(self, peer: str) -> str:
        """The name of a peer's seat in the standings; "" if it has no seat."""

    def is_registered(self, peer: str) -> bool:
        """Whether a governor vouches for a machine."""

    def is_banned(self, peer: str) -> bool:
        """Whether a governor has banned a machine."""


@dataclass(slots=True)
class Entry:
    """An invitation, and what has become of it."""

    invitation: Invitation
    machines: set[str] = field(default_factory=set)
    is_revoked: bool = False
    is_inherited: bool = False  # from a governor who has resigned

    def is_in_force(self, policy: Policy) -> bool:
        """Whether its seats count. They outlast its expiry, but not its governor's dismissal."""
        outlasts_signer = self.is_inherited or self.invitation.terms.for_members
        signers = (*policy.governors, policy.resigned)
        return not self.is_revoked and (outlasts_signer or self.invitation.signer in signers)

    def seats_in_use(self, now_ms: int) -> int:
        """How many of its seats are taken, or can still be."""
        terms = self.invitation.terms
        has_ended = self.is_revoked or now_ms >= terms.expires_at_ms
        return len(self.machines) if has_ended else terms.seats

    def outcome(self, policy: Policy, now_ms: int) -> ClaimSeatReply.Outcome:
        """The answer to a further machine: UNDECIDED if it may try to take a seat."""
        terms = self.invitation.terms
        if not self.is_in_force(policy):
            return ClaimSeatReply.REVOKED
        if len(self.machines) >= terms.seats:
            return ClaimSeatReply.FULL
        if now_ms >= terms.expires_at_ms:
            return ClaimSeatReply.EXPIRED
        if not is_majority(policy.trusted, of=terms.trusted):
            return ClaimSeatReply.CLOSED
        return ClaimSeatReply.UNDECIDED


def is_majority(nodes: Collection[str], *, of: Collection[str]) -> bool:
    return 2 * sum(node in nodes for node in of) > len(of)


class Seats:
    """One replica of a community's invitations.

    Attributes:
        entries: by invitation id. Only this class changes them.
        bans: the last decision about each machine that was ever banned.
        generation: of the trusted nodes to which a governor has finished moving the community.
    """

    def __init__(self, community_id: str) -> None:
        self.community_id = community_id
        self.entries: dict[str, Entry] = {}
        self.bans: dict[str, Ban] = {}
        self.generation = 0
        self._reservations: dict[str, SeatReservation] = {}  # by trusted node

    def invitation_of(self, machine: str, policy: Policy) -> Invitation | None:
        """The invitation whose seat gives a machine a standing of its own, if any."""
        found = (each for each in self._seating(machine, policy) if not each.terms.for_members)
        return min(found, key=lambda invitation: invitation.invitation_id, default=None)

    def has_seat(self, machine: str, policy: Policy) -> bool:
        """Whether a machine has any seat that counts, and so may connect unless it is banned."""
        return any(self._seating(machine, policy))

    def is_registered(self, machine: str, policy: Policy) -> bool:
        """Whether any invitation in which a machine has a seat that counts vouches for it."""
        return any(each.terms.registered for each in self._seating(machine, policy))

    def _seating(self, machine: str, policy: Policy) -> Iterator[Invitation]:
        for entry in list(self.entries.values()):  # a copy, since any thread may ask
            if machine in entry.machines and entry.is_in_force(policy):
                yield entry.invitation

    def room(self, now_ms: int) -> int:
        """How many seats further invitations may have."""
        in_use = sum(entry.seats_in_use(now_ms) for entry in self.entries.values())
        return max(0, ALL_SEATS_MAX - in_use)

    def is_banned(self, machine: str, policy: Policy) -> bool:
        """Whether a machine is banned. The charter outranks one governor, so no trusted node is."""
        ban = self.bans.get(machine)
        return ban is not None and not ban.lifted and machine not in policy.trusted

    # Governors

    def decide(self, ban: Ban) -> None:
        """Bans a machine or lifts its ban. It keeps its seat, so that no new key can take that.

        Raises:
            MalformedError, RefusedError: the decision is invalid, or there is no room.
        """
        if not is_peer_id(ban.machine) or ban.ByteSize() > _BAN_BYTES_MAX:
            raise MalformedError("a ban has an invalid machine")
        if ban.machine not in self.bans and len(self.bans) >= BANS_MAX:
            raise RefusedError(f"a community can ban up to {BANS_MAX} machines")
        self._merge_ban(ban)

    def add(self, invitation: Invitation, now_ms: int, members: Collection[str] = ()) -> None:
        """Adds an invitation, unless it is known. One `for_members` comes with all its machines.

        Raises:
            MalformedError, RefusedError: the members do not match it, or there is no room.
        """
        terms, machines = invitation.terms, set(members)
        if len(machines) != terms.seats * terms.for_members or not all(map(is_peer_id, machines)):
            raise MalformedError("an invitation's machines do not match its seats")
        if invitation.invitation_id in self.entries:
            return
        if len(self.entries) >= INVITATIONS_MAX:
            raise RefusedError(f"a community can make up to {INVITATIONS_MAX} invitations")
        if terms.seats > self.room(now_ms):
            raise RefusedError(
                f"a community's invitations are for up to {ALL_SEATS_MAX} machines in all: end "
                "one with `p2pnet community revoke`"
            )
        self.entries[invitation.invitation_id] = Entry(invitation, machines)

    def revoke(self, invitation_id: str) -> None:
        """Ends a known invitation and all its seats, for good."""
        entry = self.entries[invitation_id]
        entry.is_revoked = True
        entry.machines.clear()

    def inherit(self, policy: Policy) -> None:
        """Keeps a resigned governor's invitations in force under later charters."""
        for entry in self.entries.values():
            entry.is_inherited |= entry.invitation.signer == policy.resigned

    def moved_to(self, generation: int) -> None:
        """Notes that earlier generations of trusted nodes have nothing left to hand over."""
        self.generation = max(self.generation, generation)

    # Claims. A trusted node handles one at a time.

    def reserve(self, node: str, invitation_id: str, machine: str, now_ms: int) -> None:
        """Replaces a trusted node's reservation. Only that node's replica may do so."""
        last = self._reservations.get(node, SeatReservation())
        self._reservations[node] = SeatReservation(
            trusted_node=node,
            # The clock keeps the sequence growing if the node has lost its file.
            sequence=max(last.sequence + 1, now_ms),
            invitation=invitation_id,
            machine=machine,
        )

    def grant(self, node: str) -> None:
        """Turns a node's reservation into a seat, if there is room for all known reservations."""
        own = self._reservations[node]
        entry = self.entries[own.invitation]
        reserved = {
            each.machine
            for each in self._reservations.values()
            if each.invitation == own.invitation
        }
        has_room = len(entry.machines | reserved) <= entry.invitation.terms.seats
        if has_room and not entry.is_revoked:
            entry.machines.add(own.machine)

    def release(self, node: str, now_ms: int) -> None:
        """Ends a node's reservation, if it has one."""
        if self._reservations.get(node, SeatReservation()).invitation:
            self.reserve(node, "", "", now_ms)

    # Replication

    def snapshot(self) -> InvitationTable:
        """The whole table. Equal replicas have equal snapshots."""
        entries = (
            InvitationEntry(
                terms=entry.invitation.signed,
                machines=sorted(entry.machines),
                revoked=entry.is_revoked,
                inherited=entry.is_inherited,
            )
            for _, entry in sorted(self.entries.items())
        )
        reservations = (self._reservations[node] for node in sorted(self._reservations))
        return InvitationTable(
            community=self.community_id,
            entries=entries,
            reservations=reservations,
            bans=(self.bans[machine] for machine in sorted(self.bans)),
            generation=self.generation,
        )

    def merge(self, table: InvitationTable) -> None:
        """Adds what another replica knows.

        Raises:
            ForgedError, MalformedError: the table is invalid. Nothing has changed then.
        """
        if table.community != self.community_id:
            raise MalformedError("the invitations are those of another community")
        invitations = [open_invitation(theirs.terms) for theirs in table.entries]
        for invitation, theirs in zip(invitations, table.entries, strict=True):
            ours = self.entries.setdefault(invitation.invitation_id, Entry(invitation))
            ours.is_inherited |= theirs.inherited
            if ours.is_revoked or theirs.revoked:
                self.revoke(invitation.invitation_id)
            else:
                ours.machines.update(theirs.machines)
        for reservation in table.reservations:
            known = self._reservations.get(reservation.trusted_node, SeatReservation())
            if reservation.sequence > known.sequence:
                self._reservations[reservation.trusted_node] = reservation
        for ban in table.bans:
            self._merge_ban(ban)
        self.moved_to(table.generation)

    def _merge_ban(self, ban: Ban) -> None:
        both = ban, self.bans.get(ban.machine, ban)
        self.bans[ban.machine] = max(both, key=lambda b: (b.version, not b.lifted, b.name))

    def check(self) -> None:
        """Asserts the invariants."""
        for entry in self.entries.values():
            assert len(entry.machines) <= entry.invitation.terms.seats, "more machines than seats"
            assert not (entry.is_revoked and entry.machines), "a revoked invitation has machines"
