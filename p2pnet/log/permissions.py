"""Authorization: whether a caller may train a network, run inference on it, or export its weights.

This is the only place that combines the owner's key, access lists, tickets, a charter's governors
and datasets, and the frozen flag. Orchestrators, hosts and storage all call `authorize`.
"""

from __future__ import annotations

import math
from collections.abc import Container, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple, Protocol

from p2pnet.errors import RefusedError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.log.entries import open_access
from p2pnet.log.tickets import ticket_grants
from p2pnet.records.access import EXPORT, INFER, OWNER, TRAIN, Access
from p2pnet.v1 import common_pb2

#: TRAIN with the caller's own batches. Nobody can verify these, so a charter that lists datasets
#: forbids it. A job's dataset is checked when the job is logged (`p2pnet.log.restrictions`).
FEED = "feed"

_PHRASES = {TRAIN: "train it", INFER: "use it", EXPORT: "have its weights"}


class Principal(Protocol):
    """An authenticated caller: its proven peer ids, its unverified tickets, and the time."""

    @property
    def peer_ids(self) -> Sequence[str]: ...

    @property
    def tickets(self) -> Sequence[bytes]: ...

    @property
    def wall_ms(self) -> int: ...


class Signer(NamedTuple):
    """The author of a signed statement, as a `Principal`."""

    peer_ids: tuple[str]
    tickets: tuple[()] = ()
    wall_ms: int = 0


@lru_cache(maxsize=64)
def _opened(terms: bytes, network_id: str, owner: bytes) -> tuple[int, Access]:
    """Caches `open_access`, since an orchestrator needs its result for nearly every event."""
    return open_access(common_pb2.Signed.FromString(terms), network_id, owner)


@dataclass(frozen=True, slots=True)
class Permissions:
    """Who may do what with one network."""

    network_id: str
    owner: bytes  # public key
    name: str
    access: Access
    why_frozen: str = ""  # empty if the network can be trained
    issued_at_ms: float = -math.inf  # of the terms that set `access`; -inf: it is the spec's

    @classmethod
    def of(cls, network_id: str, owner: bytes, graph: CompiledGraph) -> Permissions:
        """The permissions that a network's spec sets."""
        return cls(network_id, owner, graph.name, graph.access, graph.why_frozen(graph.name))

    def updated(self, terms: common_pb2.Signed | None) -> Permissions:
        """Applies access terms from the network's log, unless newer ones already apply.

        Raises:
            MalformedError, ForgedError: neither the owner nor the governors signed them.
        """
        if terms is None:
            return self
        at_ms, access = _opened(terms.SerializeToString(), self.network_id, self.owner)
        is_newer = at_ms > self.issued_at_ms
        return replace(self, access=access, issued_at_ms=at_ms) if is_newer else self

    def authorize(self, caller: Principal, action: str, exempt: Container[str] = ()) -> str:
        """Returns the peer id under which the caller may act; otherwise raises RefusedError.

        Args:
            action: TRAIN, FEED, INFER or EXPORT.
            exempt: peers that need no permission because they run the network, such as its
                orchestrator. Even they cannot train a frozen network.
        """
        use = TRAIN if action == FEED else action
        if use == TRAIN and self.why_frozen:
            raise RefusedError(self.why_frozen, code=NO_ACCESS)
        proven = caller.peer_ids
        for peer_id in proven:
            if peer_id in exempt:
                return peer_id
        grantee = self._grantee(use, proven, caller)
        if grantee is None:
            raise RefusedError(self._why_denied(use, proven[-1]), code=NO_ACCESS)
        if action == FEED and (why := self.access.why_dataset_denied(self.name)):
            raise RefusedError(why, code=NO_ACCESS)
        return grantee

    def _why_denied(self, use: str, peer_id: str) -> str:
        role = "governors" if self.access.governors else "owner"
        others = "" if getattr(self.access, use) == OWNER else f", and peers that the {role} named,"
        why = f"only the {role} of {self.name}{others} may {_PHRASES[use]}"
        if self.access.governors:
            return why
        more = " beside those peers" if others else ""
        return f"{why}: ask the owner for `p2pnet access {self.name} --{use} {peer_id}`{more}"

    def _grantee(self, use: str, proven: Sequence[str], caller: Principal) -> str | None:
        # The last id first: a program connects with a temporary key, then proves its user's.
        for peer_id in reversed(proven):
            if self.access.allows(peer_id, use, self.owner):
                return peer_id
        if not caller.tickets:
            return None
        now_ms, revoked = caller.wall_ms, self.access.revoked
        uses = ticket_grants(caller.tickets, self.network_id, self.owner, proven, now_ms, revoked)
        return uses.get(use)
