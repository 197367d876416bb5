"""Access lists: who may train a network, run inference on it, and export its weights. Sans-I/O.

The owner sets them in the spec's `access`, which the signed manifest covers, and changes them in
the network's log. `p2pnet.log.permissions` enforces them.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from p2pnet.base import keys
from p2pnet.errors import SpecError

TRAIN, INFER, EXPORT = USES = ("train", "infer", "export")
ANYONE, OWNER = "anyone", "owner"
NAMED_PEERS_MAX = 64
AUTHORITIES_MAX = 8
REVOKED_MAX = 128
TICKET_MS_MAX = 365 * 86400 * 1000  # the longest validity of a ticket


@dataclass(frozen=True, slots=True)
class Access:
    """The access lists of a network.

    Attributes:
        train, infer, export: `anyone`, `owner`, or sorted peer ids separated by spaces.
        revoked: sorted pairs of a peer id and the Unix time in ms at which the owner revoked its
            tickets.
        governors: under a charter, the peer ids with the same access as the owner.
        datasets: under a charter, the ids of the only datasets allowed for training, if any.
        in_community: the charter is a community's, which also allows its governors' datasets, and
            never any others.
    """

    train: str = ANYONE
    infer: str = ANYONE
    export: str = ANYONE
    revoked: tuple[tuple[str, int], ...] = ()
    governors: tuple[str, ...] = ()
    datasets: tuple[str, ...] = ()
    in_community: bool = False

    def check(self) -> None:
        """Raises SpecError if a list is malformed or too long."""
        for use, who in self._by_use():
            peers = [] if who in (ANYONE, OWNER) else who.split(" ")
            if len(peers) > NAMED_PEERS_MAX:
                raise SpecError(
                    f"access: {use} names {len(peers)} peers, more than {NAMED_PEERS_MAX}"
                )
            for peer_id in peers:
                if not keys.is_peer_id(peer_id):
                    raise _unknown(use, peer_id)
        if len(self.revoked) > REVOKED_MAX:
            raise SpecError(f"the tickets of at most {REVOKED_MAX} peers can be revoked in a year")

    def changed(self, given: Mapping[str, object]) -> Access:
        """A copy with some lists replaced by user input in a spec's format; raises SpecError."""
        for use in given:
            if use not in USES:
                raise SpecError(f"access has the unknown key {use!r}: it takes {', '.join(USES)}")
        changes: dict[str, Any] = {use: _who(use, who) for use, who in given.items()}
        access = replace(self, **changes)
        access.check()
        return access

    def without_tickets(self, peer_id: str, at_ms: int) -> Access:
        """A copy that revokes all tickets issued to a peer up to `at_ms`."""
        known = {peer: at for peer, at in self.revoked if at > at_ms - TICKET_MS_MAX}
        access = replace(self, revoked=tuple(sorted({**known, peer_id: at_ms}.items())))
        access.check()
        return access

    def shown(self) -> dict[str, str | list[str]]:
        """The lists in a spec's format."""
        return {
            use: who if who in (ANYONE, OWNER) else who.split(" ") for use, who in self._by_use()
        }

    def _by_use(self) -> list[tuple[str, str]]:
        return [(use, getattr(self, use)) for use in USES]

    def allows(self, peer_id: str, use: str, owner: bytes) -> bool:
        """Whether a peer needs no ticket for one of `USES`; `owner` is the owner's public key."""
        who: str = getattr(self, use)
        if who == ANYONE:
            return True
        return peer_id in (keys.peer_id_of(owner), *self.governors, *who.split(" "))

    @property
    def restricts_data(self) -> bool:
        """Whether only jobs on certain datasets may train the network."""
        return self.in_community or bool(self.datasets)

    def why_dataset_denied(self, name: str, dataset_id: str = "", owner: str = "") -> str:
        """Why network `name` may not be trained on a dataset that `owner` signed; "" if it may.

        An empty `dataset_id` stands for batches sent by a caller, which cannot be verified.
        """
        if not self.restricts_data or dataset_id in self.datasets:
            return ""
        if self.in_community:
            if owner in self.governors:
                return ""
            advice = f"propose --add-data {dataset_id}" if dataset_id else f"train {name}"
            return (
                f"{name} is trained only by jobs, on datasets that its community's charter lists "
                f"or that a governor registered: use `p2pnet {advice}`"
            )
        more = " (`p2pnet charter show` lists others)" if self.datasets[1:] else ""
        return (
            f"the charter of {name} allows training only on the datasets that it lists: use "
            f"`p2pnet train {name} --data {self.datasets[0]}`{more}"
        )


def check_authorities(trusted: str) -> None:
    """Validates `Settings.trusted`; raises SpecError."""
    names = trusted.split(" ") if trusted else []
    if len(names) > AUTHORITIES_MAX or names != sorted(dict.fromkeys(names)):
        raise SpecError(f"trust names at most {AUTHORITIES_MAX} authorities, each once")
    for name in names:
        if not keys.is_peer_id(name):
            raise SpecError(
                f"trust takes authorities as `p2pnet trust keygen` prints them, not {name[:80]!r}"
            )


def _who(use: str, given: object) -> str:
    names = given.split() if isinstance(given, str) else given
    if not isinstance(names, list | tuple) or not all(isinstance(name, str) for name in names):
        raise _unknown(use, given)
    words = [name.lower() for name in names]
    if ANYONE in words:
        return ANYONE
    peers = (name for name, word in zip(names, words, strict=True) if word != OWNER)
    return " ".join(sorted(dict.fromkeys(peers))) or OWNER


def _unknown(use: str, given: object) -> SpecError:
    return SpecError(
        f"access: {use} must be {ANYONE}, {OWNER}, or peer ids as `p2pnet members` lists them, "
        f"not {repr(given)[:80]}"
    )
