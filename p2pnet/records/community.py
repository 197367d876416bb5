"""Communities: charters that name trusted nodes, and so are safe among strangers. Sans-I/O.

Identities are free, so a majority of peers means nothing. A community's trusted nodes therefore
hold everything that lasts: they orchestrate its networks, and store their logs, states and data.
Other members only do work that can be repeated, and it is verified before it counts.
"""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import ClassVar, Literal, Protocol

from p2pnet.base import keys
from p2pnet.errors import UsageError
from p2pnet.records.access import USES, Access
from p2pnet.records.charter import access_of, is_release, mix_of
from p2pnet.records.credentials import authorities_of
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.manifest import Terms, network_id_of, open_manifest
from p2pnet.records.service import Service, why_unlisted
from p2pnet.v1 import common_pb2, gossip_pb2, records_pb2


class Member(Protocol):
    """What a member says about itself."""

    @property
    def peer_id(self) -> str: ...

    @property
    def credentials(self) -> Sequence[bytes]: ...

    @property
    def community(self) -> str: ...


@dataclass(frozen=True, slots=True)
class Community:
    """A member's view of its community, and its policy: see `p2pnet.records.policy`.

    Attributes:
        charter: the version in force. Until it is found, nobody is trusted and no network belongs
            to the community.
        revoked: the peers whose credentials a governor has revoked.
        replaced: by a withdrawn dataset's id, that of its remainder, or "". Only trusted nodes
            know these; see `p2pnet.client.withdrawals`.
    """

    community_id: str
    charter: Service | None = None
    revoked: Container[str] = frozenset()
    replaced: Mapping[str, str] = field(default_factory=dict, compare=False)
    serves_strangers: ClassVar[Literal[False]] = False

    @classmethod
    def of(cls, charter: Service | None) -> Community | None:
        """The community that a verified list defines; None for a service or a plain charter."""
        if charter is None or charter.charter is None or not charter.charter.HasField("community"):
            return None
        return cls(charter.charter.community.id, charter)

    @property
    def awaits_charter(self) -> bool:
        return self.charter is None

    @property
    def _decided(self) -> records_pb2.Charter:
        """The content of the charter; empty until that is found."""
        return (self.charter and self.charter.charter) or records_pb2.Charter()

    @property
    def terms(self) -> records_pb2.Community:
        """The charter's terms for the community, such as `check` and `verifiers`."""
        return self._decided.community

    @property
    def name(self) -> str:
        """The charter's name; the id until the charter is found."""
        return self.community_id if self.charter is None else self.charter.name

    @property
    def trusted(self) -> tuple[str, ...]:
        """The peer ids of the trusted nodes, sorted."""
        return tuple(self.terms.trusted)

    @property
    def is_private(self) -> bool:
        """Whether only invited machines may connect; see `p2pnet.node.community.privacy`."""
        return self.terms.is_private

    @property
    def generation(self) -> int:
        """How often its networks have had to move."""
        return self.terms.generation

    @property
    def governors(self) -> tuple[str, ...]:
        """The governors' keys, as peer ids."""
        return () if self.charter is None else tuple(map(keys.peer_id_of, self.charter.governors))

    @property
    def resigned(self) -> str:
        """The governor who has proposed this version, if it removes that governor; otherwise "".

        What such a governor has signed stays in force. The key of one whom others remove may be
        stolen.
        """
        proposer = self._decided.proposer
        if self.charter is None or proposer in self.charter.governors:
            return ""
        return keys.peer_id_of(proposer) if proposer in self._decided.before.keys else ""

    @property
    def revoked_by_former(self) -> frozenset[str]:
        """The hosts that former governors have revoked. The charter lists them for good."""
        return frozenset(map(keys.peer_id_of, self.terms.revoked))

    @property
    def names(self) -> Mapping[str, str]:
        """The names of the trusted nodes and governors, by peer id."""
        return self.terms.names

    @property
    def release(self) -> records_pb2.Release | None:
        """The latest release, or None before the first."""
        return None if self.charter is None else self.charter.release

    @property
    def release_id(self) -> str:
        """The network id of the latest release; "" before the first."""
        return "" if self.release is None else self.release.network_id

    @property
    def access(self) -> Access:
        """Who may train, run and export the community's networks."""
        return access_of(self._decided)

    @property
    def fixed_access(self) -> Mapping[str, object]:
        return self.access.shown()

    @property
    def round_check(self) -> str:
        return self.terms.check

    @property
    def verifiers(self) -> int:
        return self.terms.verifiers

    @property
    def signed_mix(self) -> dict[str, float]:
        """The weight of each dataset that the charter lists, by id."""
        return mix_of(self._decided)

    @property
    def mix(self) -> dict[str, float]:
        """The training mix: the `signed_mix`, less what was withdrawn."""
        return self.without_withdrawn(self.signed_mix)

    def without_withdrawn(self, mix: Mapping[str, float]) -> dict[str, float]:
        """A mix in which each withdrawn dataset has left its place to its remainder, if any."""
        present = {self.replaced.get(name, name): weight for name, weight in mix.items()}
        present.pop("", None)
        return present

    @property
    def hosts_note(self) -> str:
        return (
            f"; in {self.name} only trusted nodes and hosts with a governor's credential count: "
            "`p2pnet trust issue MACHINE` adds one"
        )

    @property
    def _not_found(self) -> str:
        return f"the charter of the community {self.community_id} has not been found yet"

    # Peers

    def may_store(self, member: gossip_pb2.MemberRecord) -> bool:
        return member.peer_id in self.trusted

    def may_host(self, member: Member, now_ms: int) -> bool:
        return self.may_compute(member.peer_id, member.credentials, now_ms)

    def may_compute(self, peer_id: str, credentials: Sequence[bytes], now_ms: int) -> bool:
        """Whether a peer may host VNodes and see prompts: it is trusted, or a governor vouches."""
        if peer_id in self.trusted:
            return True
        vouching = authorities_of(credentials, peer_id, now_ms)
        if peer_id in self.revoked or not any(key in self.governors for key in vouching):
            return False
        return peer_id not in self.revoked_by_former

    def allows_external_servers(self) -> bool:
        """No governor can vouch for such a server, since it has no peer id in this swarm."""
        return False

    def relies_on(self, peer_id: str) -> bool:
        return peer_id in self.trusted

    def governors_of(self, access: Access) -> tuple[str, ...]:
        """The charter may be newer than its copy in a network's log."""
        return self.governors

    def may_continue(self, signed: common_pb2.Signed, peer_ids: Sequence[str]) -> bool:
        """A governor may read an ended network's states, since its log may have no quorum."""
        if self.why_excluded(signed) or not any(key in self.governors for key in peer_ids):
            return False
        return not self.is_current(open_manifest(signed))

    # Networks and datasets

    def why_unlisted(self, network_id: str, owner: bytes) -> str:
        if self.charter is None:
            return self._not_found
        return why_unlisted(self.charter, self.community_id, network_id, owner)

    def why_excluded(self, signed: common_pb2.Signed) -> str:
        """Why the network with this verified manifest is not the community's; "" if it is.

        A network whose trusted nodes have since been replaced still belongs to the community:
        see `is_current`.
        """
        if self.charter is None:
            return self._not_found
        manifest = records_pb2.Manifest.FromString(signed.payload)
        is_listed = self.charter.lists(network_id_of(signed), manifest.owner)
        if manifest.community == self.community_id and is_listed:
            return ""
        return (
            f"members of {self.name} work only for the networks that its governors submit, and "
            f"{manifest.name} is not one of them"
        )

    def why_ended(self, signed: common_pb2.Signed) -> str:
        manifest = records_pb2.Manifest.FromString(signed.payload)
        if (why := self.why_excluded(signed)) or self.is_current(manifest):
            return why
        return (
            f"{manifest.name} is still on the former trusted nodes: unless it is being moved now, "
            "a governor must run `p2pnet charter migrate`"
        )

    why_not_run = why_ended

    def is_current(self, manifest: records_pb2.Manifest) -> bool:
        """Whether a network runs on the nodes that are trusted now. Otherwise it has ended.

        The generation keeps an ended network from returning when the same nodes are trusted again.
        """
        is_same_generation = manifest.generation == self.generation
        return is_same_generation and tuple(manifest.orchestrators) == self.trusted

    def ended_by(self, signed: common_pb2.Signed) -> Sequence[str]:
        manifest = records_pb2.Manifest.FromString(signed.payload)
        return () if self.why_excluded(signed) else manifest.predecessors

    def runs_release(self, signed: common_pb2.Signed, release: records_pb2.Release) -> bool:
        """Whether the network with this verified manifest runs a release on the trusted nodes."""
        return not self.why_ended(signed) and is_release(release, signed)

    def release_named(self, name: str) -> str:
        """Turns NAME, NAME@vNUMBER or NAME@STEP into the same with the id; "" for other names."""
        for prefix in (self.name, self.community_id):
            if name == prefix or name.startswith(f"{prefix}@"):
                return self.community_id + name.removeprefix(prefix)
        return ""

    def is_by_governor(self, dataset: OpenDataset) -> bool:
        """Whether a current governor registered a dataset."""
        return keys.peer_id_of(dataset.about.owner) in self.governors

    def accepts(self, dataset: OpenDataset) -> bool:
        return self.is_by_governor(dataset) or dataset.dataset_id in self.mix

    # Submitting

    def check_found(self) -> None:
        if self.charter is None:
            raise UsageError(
                f"{self._not_found}: try again when this node has reached one of its members"
            )

    def check_submitter(self, peer_id: str) -> None:
        self.check_found()
        if peer_id not in self.governors:
            raise UsageError(
                f"only the governors of {self.name} may submit networks to it, and you are not "
                "one: ask a governor, or start a swarm of your own with another --data-dir"
            )

    def check_access(self, given: Mapping[str, object]) -> None:
        decided = self.access
        wanted = decided.changed(given)
        for use in USES:
            if getattr(wanted, use) != getattr(decided, use):
                raise UsageError(
                    f"the charter of {self.name} decides who may {use} ({getattr(decided, use)}): "
                    f"leave out --{use} and the spec's `access`, or change it with `p2pnet propose "
                    f"--{use}`"
                )

    def check_round_check(self, check: str) -> None:
        if check not in ("", self.round_check):
            raise UsageError(
                f"the charter of {self.name} decides how rounds are verified "
                f"({self.round_check}): leave out `check`, or change it with `p2pnet propose "
                "--check`"
            )

    def preset_charter(self, charter_id: str) -> str:
        """The community's own governs each network from its first log entry."""
        current = "" if self.charter is None else self.charter.service_id
        if charter_id not in ("", self.community_id, current):
            raise UsageError(
                f"the networks of {self.name} are governed by its own charter: leave out --charter"
            )
        return ""

    def preset_terms(self, terms: Terms, orchestrator: str, state_url: str) -> Terms:
        name, trusted = self.name, self.trusted
        if terms.allow and set(terms.allow) != set(trusted):
            raise UsageError(
                f"the networks of {name} are orchestrated by all its trusted nodes, and only by "
                "them: leave out --allow"
            )
        if orchestrator and orchestrator not in trusted:
            raise UsageError(
                f"{orchestrator} is not a trusted node of {name}: leave out --orchestrator, or "
                "name one that `p2pnet charter show` lists"
            )
        if state_url:
            raise UsageError(
                f"the networks of {name} keep their logs and states on its trusted nodes, not in "
                f"{state_url}: `p2pnet export` makes a copy elsewhere"
            )
        return replace(
            terms, allow=trusted, community=self.community_id, generation=self.generation
        )
