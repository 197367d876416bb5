"""Communities: charters that name trusted nodes, and so are safe among strangers. Sans-I/O.

Identities are free, so a majority of peers means nothing. A community's trusted nodes therefore
hold everything that lasts: they orchestrate its networks, and store their logs, states and data.
Other members only do work that can be repeated, and it is verified before it counts.
"""

from __future__ import annotations

from collections.abc import Container, Sequence
from dataclasses import dataclass
from functools import lru_cache

from p2pnet.base import keys
from p2pnet.records.charter import is_release
from p2pnet.records.credentials import authorities_of
from p2pnet.records.manifest import network_id_of
from p2pnet.records.service import Service, open_service, parse_signed
from p2pnet.v1 import common_pb2, records_pb2

#: Why an orchestrator ends a network that is no longer current.
MOVING = "the governors are moving it to a new network, which continues from its last commit"


@dataclass(frozen=True, slots=True)
class Community:
    """A member's view of its community.

    Attributes:
        charter: the version in force. Until it is found, nobody is trusted and no network belongs
            to the community.
        revoked: the peers whose credentials a governor has revoked.
    """

    community_id: str
    charter: Service | None = None
    revoked: Container[str] = frozenset()

    @classmethod
    def of(cls, charter: Service | None) -> Community | None:
        """The community that a verified list defines; None for a service or a plain charter."""
        if charter is None or charter.charter is None or not charter.charter.HasField("community"):
            return None
        return cls(charter.charter.community.id, charter)

    @property
    def terms(self) -> records_pb2.Community:
        """The charter's terms for the community, such as `check` and `verifiers`."""
        if self.charter is None or self.charter.charter is None:
            return records_pb2.Community(id=self.community_id)
        return self.charter.charter.community

    @property
    def name(self) -> str:
        """The charter's name; the id until the charter is found."""
        return self.community_id if self.charter is None else self.charter.name

    @property
    def trusted(self) -> tuple[str, ...]:
        """The peer ids of the trusted nodes, sorted."""
        return tuple(self.terms.trusted)

    @property
    def governors(self) -> tuple[str, ...]:
        """The governors' keys, as peer ids."""
        return () if self.charter is None else tuple(map(keys.peer_id_of, self.charter.governors))

    @property
    def release(self) -> records_pb2.Release | None:
        """The latest release, or None before the first."""
        charter = None if self.charter is None else self.charter.charter
        return charter.release if charter is not None and charter.HasField("release") else None

    def release_named(self, name: str) -> str:
        """Turns NAME, NAME@vNUMBER or NAME@STEP into the same with the id; "" for other names."""
        for prefix in (self.name, self.community_id):
            if name == prefix or name.startswith(f"{prefix}@"):
                return self.community_id + name.removeprefix(prefix)
        return ""

    def why_excluded(self, signed: common_pb2.Signed) -> str:
        """Why the network with this verified manifest is not the community's; "" if it is.

        A network whose trusted nodes have since been replaced still belongs to the community:
        see `is_current`.
        """
        if self.charter is None:
            return f"the charter of the community {self.community_id} has not been found yet"
        manifest = records_pb2.Manifest.FromString(signed.payload)
        is_listed = self.charter.lists(network_id_of(signed), manifest.owner)
        if manifest.community == self.community_id and is_listed:
            return ""
        return (
            f"members of {self.name} work only for the networks that its governors submit, and "
            f"{manifest.name} is not one of them"
        )

    def is_current(self, manifest: records_pb2.Manifest) -> bool:
        """Whether a network runs on the nodes that are trusted now. Otherwise it has ended.

        The generation keeps an ended network from returning when the same nodes are trusted again.
        """
        is_same_generation = manifest.generation == self.terms.generation
        return is_same_generation and tuple(manifest.orchestrators) == self.trusted

    def runs_release(self, signed: common_pb2.Signed, release: records_pb2.Release) -> bool:
        """Whether the network with this verified manifest runs a release on the trusted nodes."""
        is_current = self.is_current(records_pb2.Manifest.FromString(signed.payload))
        return is_current and not self.why_excluded(signed) and is_release(release, signed)

    def may_compute(self, peer_id: str, credentials: Sequence[bytes], now_ms: int) -> bool:
        """Whether a peer may host VNodes and see prompts: it is trusted, or a governor vouches."""
        if peer_id in self.trusted:
            return True
        vouching = authorities_of(credentials, peer_id, now_ms)
        return peer_id not in self.revoked and any(key in self.governors for key in vouching)


@lru_cache(maxsize=4)
def open_community(community_id: str, charter: bytes) -> Community | None:
    """Parses what a node reports as its community; `charter` is empty until it is found.

    Raises:
        ForgedError, MalformedError: see `open_service`.
    """
    if not community_id:
        return None
    return Community.of(open_service(parse_signed(charter))) if charter else Community(community_id)
