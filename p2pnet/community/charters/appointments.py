"""Turns the names that a governor types into changes of trusted nodes and governors. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace

from p2pnet.base.keys import is_peer_id, pasted_peer_id, peer_id_of, public_key_of
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.log.replication.quorum import majority
from p2pnet.records.charter import Changes
from p2pnet.records.community import Community
from p2pnet.records.member_keys import NamedKey, resolve, user_of
from p2pnet.records.service import parse_public_key
from p2pnet.v1.gossip_pb2 import MemberRecord

A_TRUSTED_NODE, GOVERNOR = "a trusted node", "a governor"


@dataclass(frozen=True, slots=True)
class Appointments:
    """Whom a proposal adds and removes, each by name, id, or an id's beginning or end."""

    add_trusted: Sequence[str] = ()
    remove_trusted: Sequence[str] = ()
    add_governors: Sequence[str] = ()
    remove_governors: Sequence[str] = ()


class Directory:
    """The keys of a community's members, trusted nodes and governors, with their names.

    Args:
        members: the records of all known members, including failed ones.
        alive: the peer ids of the live ones.
    """

    def __init__(
        self, community: Community, members: Iterable[MemberRecord], alive: Iterable[str]
    ) -> None:
        self._community, self._alive = community, set(alive)
        self._members = {
            each.peer_id: each
            for each in members
            if each.capabilities.community == community.community_id
        }
        signed = community.terms.names
        self._nodes: list[NamedKey] = []
        self._users: list[NamedKey] = []
        for node, record in self._members.items():
            name = record.capabilities.name
            self._nodes.append(NamedKey(node, (signed.get(node, ""), name)))
            if user := user_of(node, record.capabilities.user):
                self._users.append(NamedKey(user, (signed.get(user, ""), name), node))

    def changes(self, wanted: Appointments) -> Changes:
        """The changes of the charter. It also learns the names that it lacks.

        Raises:
            UsageError: a name is unknown or ambiguous, or the community could not work afterwards.
        """
        community = self._community
        trusted = self._among(self._nodes, community.trusted)
        governors = self._among(self._users, community.governors)
        trust = [self._newcomer(text, self._nodes) for text in wanted.add_trusted]
        add = [self._newcomer(text, self._users) for text in wanted.add_governors]
        distrust = [resolve(text, trusted, "trusted node") for text in wanted.remove_trusted]
        remove = [resolve(as_id(text), governors, "governor") for text in wanted.remove_governors]
        if trust or distrust:
            self._check_trusted(trust, distrust)
        for key in add:
            if key.peer_id in community.governors:
                raise UsageError(f"{key} is a governor already")
        return Changes(
            add=tuple(public_key_of(key.peer_id) for key in add),
            remove=tuple(public_key_of(key.peer_id) for key in remove),
            trust=tuple(key.peer_id for key in trust),
            distrust=tuple(key.peer_id for key in distrust),
            names={
                key.peer_id: key.name for key in (*trusted, *governors, *trust, *add) if key.name
            },
        )

    def gaining(
        self, trusted: Iterable[str], governors: Iterable[str], names: Mapping[str, str]
    ) -> list[tuple[NamedKey, str]]:
        """The keys that would gain a role with these trusted nodes and governors, and which.

        `names` are the proposal's.
        """
        nodes = [each for each in trusted if each not in self._community.trusted]
        users = [each for each in governors if each not in self._community.governors]
        found = [(key, A_TRUSTED_NODE) for key in self._unique(self._nodes, nodes)]
        found += [(key, GOVERNOR) for key in self._unique(self._users, users)]
        return [(replace(key, names=(names.get(key.peer_id, ""),)), role) for key, role in found]

    def _among(self, known: Iterable[NamedKey], ids: Sequence[str]) -> list[NamedKey]:
        """These keys under all their names: a user may run several nodes, or none now."""
        signed = self._community.terms.names
        found = [key for key in known if key.peer_id in ids]
        return [*(NamedKey(each, (signed.get(each, ""),)) for each in ids), *found]

    def _unique(self, known: Iterable[NamedKey], ids: Sequence[str]) -> list[NamedKey]:
        return list({key.peer_id: key for key in self._among(known, ids)}.values())

    def _newcomer(self, text: str, known: Sequence[NamedKey]) -> NamedKey:
        """Finds a live member's key. A user's key may also be given in full, without any node."""
        text = as_id(text)
        live = [key for key in known if (key.node or key.peer_id) in self._alive]
        try:
            return resolve(text, live, f"online member of {self._community.name}")
        except NotFoundError:
            if known is self._users and is_peer_id(text) and text not in self._members:
                return NamedKey(text)
            raise

    def _check_trusted(self, trust: Sequence[NamedKey], distrust: Sequence[NamedKey]) -> None:
        community = self._community
        for key in trust:
            if key.peer_id in community.trusted:
                raise UsageError(
                    f"{key} is trusted already: if the move to it was interrupted, run `p2pnet "
                    "charter migrate`"
                )
            if not self._members[key.peer_id].capabilities.hosting:
                raise UsageError(
                    f"{key} hosts nothing now, which a trusted node must: run `p2pnet resume` on "
                    "it, or join with some --memory"
                )
        after = {*community.trusted, *(key.peer_id for key in trust)}
        after -= {key.peer_id for key in distrust}
        if not after:
            raise UsageError("a community needs a trusted node: name another with --add-trusted")
        offline = self._unique(self._nodes, sorted(after - self._alive))
        if len(after) - len(offline) < majority(sorted(after)):
            raise UsageError(
                f"only {len(after) - len(offline)} of the {len(after)} trusted nodes would be "
                "online, but it takes a majority: add more, or also remove "
                + ", ".join(map(str, offline))
            )


def as_id(text: str) -> str:
    """Converts a key in hexadecimal to a peer id; leaves any other text as it is."""
    return peer_id_of(parse_public_key(text)) if len(text) == 64 else pasted_peer_id(text)
