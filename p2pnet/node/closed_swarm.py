"""Admission control: which peers may connect to this node.

A closed swarm admits the peers on an allowlist, and those with a credential from one of its
authorities (`p2pnet.records.credentials`). Peers present credentials in the handshake. A program
that authenticates with a member's key counts as that member.

Other nodes admit the holders of their swarm's link (`p2pnet.records.swarm_key`), unless it is
public. A private community has its own rule: see `p2pnet.node.community.privacy`.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Protocol

import trio

from p2pnet.base.clock import wall_ms
from p2pnet.base.core import keep_latest
from p2pnet.base.keys import short
from p2pnet.errors import RemoteError, UnreachableError, UsageError, reraised
from p2pnet.net.allowlist import Allowlist, MembershipCheck, Refuses
from p2pnet.node.list_store_shell import NodeDht
from p2pnet.node.policy_source import refresh_list
from p2pnet.records.credentials import expiries_of, open_credential, revocations_id

logger = logging.getLogger(__name__)

EXPIRIES_MAX = 10_000
WARNED_MAX = 1000
REVOCATIONS_EVERY_S = 5.0
_DAY_MS = 86_400_000
NOTICE_MS = 14 * _DAY_MS  # before this node's credential expires


class Admission(MembershipCheck, Protocol):
    """Decides which peers the member of a private swarm or of a community talks to."""

    def admits(self, peer_id: str) -> bool: ...


@dataclass(eq=False)
class ClosedSwarm:
    """Decides whether a peer may connect. It must pass all checks that are set. Thread-safe.

    Args:
        me: this node's peer id.

    Attributes:
        revoked: returns the peers that an authority is known to have revoked.
        admission: the check of its private swarm, or once it is a member, of its community.
        awaits_community: the node has a community's link, and admits nobody until then.
    """

    me: str
    lists: Sequence[Allowlist]
    authorities: Sequence[str]
    revoked: Callable[[str], frozenset[str]] = lambda authority: frozenset()
    now_ms: Callable[[], int] = wall_ms
    admission: Admission | None = None
    awaits_community: bool = False

    def __post_init__(self) -> None:
        self._expiries: dict[str, Mapping[str, int]] = {}  # expiry times, by peer and authority
        self._warned: dict[str, str] = {}

    @property
    def refuses(self) -> Refuses | None:
        """The handshake check `refusal`, or None if peers need no credentials."""
        return self.refusal if self.authorities else None

    def admits(self, peer_id: str) -> bool:
        """Whether a peer may connect."""
        if peer_id == self.me:
            return True
        if self._why_not(peer_id):
            return False
        return self.admission.admits(peer_id) if self.admission else not self.awaits_community

    def own_membership(self) -> bytes:
        """See `MembershipCheck`."""
        if self.admission is not None:
            return self.admission.own_membership()
        if self.awaits_community:  # showing nothing, it would be told that it is not invited
            raise UnreachableError("this node is still starting")
        return b""

    async def check_membership(self, peer_id: str, shown: bytes) -> str:
        """See `MembershipCheck`."""
        return await self.admission.check_membership(peer_id, shown) if self.admission else ""

    def refused_by(self, peer_id: str, why: str) -> None:
        """See `MembershipCheck`."""
        if self.admission is not None:
            self.admission.refused_by(peer_id, why)

    def check_own(self, credentials: Sequence[bytes]) -> None:
        """Warns at startup if other nodes will refuse this one.

        Raises:
            UsageError: a credential is invalid, or was issued to another peer.
        """
        for credential in credentials:
            with reraised(RemoteError, as_=UsageError, prefix="--credential"):
                open_credential(credential, self.me)
        if not self.authorities:
            return
        self.remember(self.me, credentials)
        if why := self._why_not(self.me, has_other=bool(credentials)):
            logger.warning(
                "other nodes will refuse this one, as %s; `p2pnet trust issue %s` makes one", why,
                self.me,
            )  # fmt: skip

    async def watch_own(self) -> None:
        """Warns daily when this node's last credential for this closed swarm is about to expire,
        and once when it has.
        """
        if not self._expiries.get(self.me) or any(each.admits(self.me) for each in self.lists):
            return
        until_ms = max(self._expiries[self.me].values())
        renew = f"ask for a new one (`p2pnet trust issue {self.me}`), and join with --credential"
        if self.now_ms() >= until_ms:
            return  # `check_own` has warned
        while (left_ms := until_ms - self.now_ms()) > 0:
            if left_ms <= NOTICE_MS:
                days = left_ms / _DAY_MS
                logger.warning("this node's credential expires in %.1f days: %s", days, renew)
            await trio.sleep(min(left_ms, _DAY_MS) / 1000)
        logger.warning("this node's credential has expired, so other nodes refuse it: %s", renew)

    def refusal(self, peer_id: str, credentials: Sequence[bytes]) -> str:
        """Returns why a peer that presents these credentials may not connect, or "" if it may."""
        self.remember(peer_id, credentials)
        if peer_id == self.me:
            return ""
        why = self._why_not(peer_id, has_other=bool(credentials))
        if why and self._warned.get(peer_id) != why:
            keep_latest(self._warned, peer_id, why, WARNED_MAX)
            logger.warning("peer %s was refused: %s", short(peer_id), why)
        return why

    def remember(self, peer_id: str, credentials: Sequence[bytes]) -> None:
        """Stores a peer's valid credentials, from a handshake or from its member record."""
        shown = expiries_of(credentials, peer_id) if self.authorities else {}
        if found := {key: shown[key] for key in shown if key in self.authorities}:
            keep_latest(self._expiries, peer_id, found, EXPIRIES_MAX)

    def _why_not(self, peer_id: str, *, has_other: bool = False) -> str:
        if any(members.admits(peer_id) for members in self.lists):
            return ""
        if not self.authorities:
            return "it is not a member of this closed swarm" if self.lists else ""
        why = "this closed swarm needs a credential of its authority: join with --credential"
        if has_other:
            why = "its credential is not for this peer, or not by an authority of this closed swarm"
        for authority, until_ms in self._expiries.get(peer_id, {}).items():
            if peer_id in self.revoked(authority):
                why = "its credential for this closed swarm was revoked"
            elif self.now_ms() >= until_ms:
                why = "its credential for this closed swarm has expired: ask for a new one"
            else:
                return ""
        return why


class Revocations:
    """Polls the DHT for the revocation lists of a closed swarm's authorities. Runs on trio.

    Raises:
        LocalError: the saved copy of a list is unreadable; the node must not start without it.
    """

    def __init__(self, dht: NodeDht, authorities: Sequence[str]) -> None:
        self._dht = dht
        self._list_ids = {authority: revocations_id(authority) for authority in authorities}
        for list_id in self._list_ids.values():
            if error := dht.lists.unreadable.get(list_id):
                raise error

    def revoked(self, authority: str) -> frozenset[str]:
        """The peers that an authority is known to have revoked. Thread-safe."""
        return self._dht.lists.known.owners(self._list_ids[authority])

    async def run(self) -> None:
        """Polls until cancelled."""
        while self._list_ids:
            for list_id in self._list_ids.values():
                await refresh_list(self._dht, list_id)
            await trio.sleep(REVOCATIONS_EVERY_S)
