"""Who may store, compute, orchestrate and read: the policy of a node's swarm. Sans-I/O.

Nodes and clients ask `policy()` for every decision, since the answers change with the charter.
`SwarmPolicy` documents the questions. `Community` does not inherit its answers, so a question that
it lacks is a type error, and never a permission. Only code for communities alone tests for a
community. An empty `trusted` or `governors` proves nothing: the charter may not be known yet.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache
from types import MappingProxyType
from typing import Literal, TypeAlias

from p2pnet.records.access import Access
from p2pnet.records.community import Community, Member
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.manifest import Terms
from p2pnet.records.service import Serves, Service, open_service, parse_signed, serves_all
from p2pnet.v1 import common_pb2, gossip_pb2, records_pb2


class SwarmPolicy:
    """Any peer may do any work, as far as a network's manifest and access lists allow.

    Attributes:
        why_unlisted: why the node's service, if it has one, does not list a network or dataset.
        is_private: whether only peers that were let in may connect; False after `join --public`.
        serves_strangers: whether any peer may call this node, store on it, and claim a name.
        awaits_charter: whether the policy is still unknown, and so permits nothing.
        fixed_access: the access lists that no network may choose itself, in a spec's format.
        round_check, verifiers: how rounds are verified ("": as the network says), and by how many.
        hosts_note: what to append to the error that a network does not fit.
    """

    serves_strangers: Literal[True] = True
    awaits_charter, hosts_note = False, ""
    fixed_access: Mapping[str, object] = MappingProxyType({})
    round_check, verifiers = "", 1
    name, community_id, generation = "this swarm", "", 0
    charter: None = None
    release: None = None
    trusted: tuple[str, ...] = ()
    governors: tuple[str, ...] = ()
    resigned = ""
    names: Mapping[str, str] = MappingProxyType({})

    def __init__(self, why_unlisted: Serves = serves_all, *, is_private: bool = True) -> None:
        self.why_unlisted, self.is_private = why_unlisted, is_private

    # Peers

    def may_store(self, member: gossip_pb2.MemberRecord) -> bool:
        """Whether a member may orchestrate a new network, and hold its log and states."""
        return member.capabilities.hosting and not member.capabilities.community

    def may_host(self, member: Member, now_ms: int) -> bool:
        """Whether VNodes may be placed on a member. One in a community would refuse them."""
        return not member.community

    def may_compute(self, peer_id: str, credentials: Sequence[bytes], now_ms: int) -> bool:
        """Whether a peer may see inputs, and its results count."""
        return True

    def allows_external_servers(self) -> bool:
        """Whether a layer may send its inputs to a server of another system, such as hivemind."""
        return True

    def relies_on(self, peer_id: str) -> bool:
        """Whether a peer's word counts on which logs exist."""
        return True

    def governors_of(self, access: Access) -> tuple[str, ...]:
        """The governors of a network with this access."""
        return access.governors

    def may_continue(self, signed: common_pb2.Signed, peer_ids: Sequence[str]) -> bool:
        """Whether a caller may read a network's states, whatever its log says."""
        return False

    # Networks, each given by its verified manifest, and datasets

    def why_excluded(self, signed: common_pb2.Signed) -> str:
        """Why a network is to be ignored, even by clients; "" if it is not."""
        return ""

    def why_ended(self, signed: common_pb2.Signed) -> str:
        """Like `why_excluded`, or why the network can no longer run."""
        return ""

    def why_not_run(self, signed: common_pb2.Signed) -> str:
        """Like `why_ended`, or why this node must not host or orchestrate the network."""
        manifest = records_pb2.Manifest.FromString(signed.payload)
        outside = f"{manifest.name} belongs to a community that this peer has not joined"
        return outside if manifest.community else ""

    def ended_by(self, signed: common_pb2.Signed) -> Sequence[str]:
        """The networks that one continues, and whose states and data may therefore be deleted."""
        return ()

    def runs_release(self, signed: common_pb2.Signed, release: records_pb2.Release) -> bool:
        """Whether a network runs a release on trusted nodes."""
        return False

    def release_named(self, name: str) -> str:
        """The name of the release that a user means, with the charter's id; "" for other names."""
        return ""

    def accepts(self, dataset: OpenDataset) -> bool:
        """Whether networks may train on a dataset."""
        return True

    # Submitting. An option that contradicts the policy raises UsageError, and is never ignored.

    def check_found(self) -> None:
        """Checks that the policy is known yet."""

    def check_submitter(self, peer_id: str) -> None:
        """Checks that a key may submit networks."""

    def check_access(self, given: Mapping[str, object]) -> None:
        """Checks access lists, in a spec's format."""

    def check_round_check(self, check: str) -> None:
        """Checks how rounds are to be verified; "" is the default."""

    def preset_charter(self, charter_id: str) -> str:
        """The charter under which to put a network once it is submitted; "" for none."""
        return charter_id

    def preset_terms(self, terms: Terms, orchestrator: str, state_url: str) -> Terms:
        """The terms of a new network, given the user's options."""
        return terms


Policy: TypeAlias = "SwarmPolicy | Community"
SWARM_POLICY = SwarmPolicy()
PUBLIC_SWARM = SwarmPolicy(is_private=False)


def policy_of(charter: Service | None) -> Policy:
    """The policy that a verified list defines for clients."""
    return Community.of(charter) or SWARM_POLICY


@lru_cache(maxsize=4)
def open_policy(community_id: str, charter: bytes, is_public: bool = False) -> Policy:
    """Parses what a node reports as its community; `charter` is empty until it is found.

    Raises:
        ForgedError, MalformedError: see `open_service`.
    """
    if not community_id:
        return PUBLIC_SWARM if is_public else SWARM_POLICY
    return policy_of(open_service(parse_signed(charter))) if charter else Community(community_id)
