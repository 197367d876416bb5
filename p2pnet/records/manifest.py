"""Validates manifests: the terms under which an owner lets a network run."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.keys import parse_canonical
from p2pnet.errors import ForgedError, MalformedError, UsageError
from p2pnet.records import earlier_formats
from p2pnet.records.keyspace import by_distance, name_key
from p2pnet.v1 import common_pb2, records_pb2

MANIFEST_BYTES_MAX = 8 << 10
NAME_CHARS_MAX = 64
ORCHESTRATORS_MAX = 64
LOG_REPLICAS_MAX = 9
TRUSTED_MAX = LOG_REPLICAS_MAX  # a community's trusted nodes, each of which may replicate a log
PREDECESSORS_MAX = 32
STATE_URL_CHARS_MAX = 512
STATE_SCHEMES = ("file://", "s3://")
_WALL_MS_MAX = 2**53
_NONCE_BYTES_MAX = 64
_NETWORK_ID = re.compile(r"[0-9a-f]{32}")
_MODEL_DIGEST = re.compile(r"[0-9a-f]{64}")
#: Why an orchestrator ends a network that is no longer current.
MOVING = "the governors are moving it to a new network, which continues from its last commit"


def network_id_of(signed_manifest: common_pb2.Signed) -> str:
    """A network's id: the first 16 bytes of the SHA-256 of the manifest's payload, as hex."""
    return keys.sha256(signed_manifest.payload)[:16].hex()


def community_of(signed_manifest: common_pb2.Signed | None) -> str:
    """The id of the community that a network belongs to; "" if none."""
    payload = b"" if signed_manifest is None else signed_manifest.payload
    return records_pb2.Manifest.FromString(payload).community


def pin_of(manifest: records_pb2.Manifest) -> records_pb2.Pin | None:
    """The weights that a release must have; None for other networks, and the earliest releases."""
    return manifest.pin if manifest.HasField("pin") else earlier_formats.pin_in_nonce(manifest)


def is_network_id(text: str) -> bool:
    """Whether the text has the form of a network id: 32 hexadecimal digits."""
    return _NETWORK_ID.fullmatch(text) is not None


def check_network_id(network_id: str) -> None:
    """Raises MalformedError for anything but 32 hexadecimal digits."""
    if not is_network_id(network_id):
        raise MalformedError(f"{network_id[:64]!r} is not a network id (32 hex digits)")


def open_manifest(signed: common_pb2.Signed) -> records_pb2.Manifest:
    """Opens and verifies a signed manifest.

    Raises:
        ForgedError: not signed by the owner that it names.
        MalformedError: not a manifest, or a field is out of range.
    """
    manifest = parse_canonical(records_pb2.Manifest, signed.payload, MANIFEST_BYTES_MAX)
    keys.verify(keys.MANIFEST, signed)
    if manifest.owner != signed.public_key:
        raise ForgedError("a manifest is not signed by its owner")
    check_name("network", manifest.name)
    if len(manifest.spec_digest) != 32:
        raise MalformedError("a manifest's spec digest is not a SHA-256")
    if len(manifest.nonce) > _NONCE_BYTES_MAX:
        raise MalformedError("a manifest's nonce is too long")
    if manifest.HasField("pin") and not (
        len(manifest.pin.states_digest) == 32 and _MODEL_DIGEST.fullmatch(manifest.pin.model_digest)
    ):
        raise MalformedError("a manifest's pin does not have two SHA-256 digests")
    if len(manifest.orchestrators) > ORCHESTRATORS_MAX:
        raise MalformedError(f"a manifest names more than {ORCHESTRATORS_MAX} orchestrators")
    for peer_id in manifest.orchestrators:
        keys.public_key_of(peer_id)
    if manifest.owner_node:
        keys.public_key_of(manifest.owner_node)
    check_log_replicas(manifest.log_replicas)
    check_state_url(manifest.state_url)
    if manifest.log_replicas and manifest.state_url:
        raise MalformedError("a manifest names both log replicas and a store for the log")
    if not 0 <= manifest.limits.expires_at_ms <= _WALL_MS_MAX:
        raise MalformedError("a manifest's expiry is out of range")
    if manifest.community:
        _check_community(manifest)
    elif manifest.generation or manifest.predecessors:
        raise MalformedError("only a community's network continues other networks")
    return manifest


def _check_community(manifest: records_pb2.Manifest) -> None:
    check_network_id(manifest.community)
    if manifest.any_orchestrator or not 0 < len(manifest.orchestrators) <= TRUSTED_MAX:
        raise MalformedError(f"a community's network has 1 to {TRUSTED_MAX} trusted nodes")
    if manifest.state_url or not set(manifest.log_replicas) <= set(manifest.orchestrators):
        raise MalformedError("the log of a community's network must be on its trusted nodes")
    if manifest.owner_node:
        raise MalformedError("a community's network names no node of its owner")
    if len(manifest.predecessors) > PREDECESSORS_MAX:
        raise MalformedError(f"a manifest names up to {PREDECESSORS_MAX} predecessors")
    for network_id in manifest.predecessors:
        check_network_id(network_id)


def check_log_replicas(replicas: Sequence[str]) -> None:
    """Raises MalformedError unless the log replicas are at most 9 peer ids, sorted and unique."""
    if len(replicas) > LOG_REPLICAS_MAX or sorted(set(replicas)) != list(replicas):
        raise MalformedError(f"a log has up to {LOG_REPLICAS_MAX} replicas, sorted and unique")
    for peer_id in replicas:
        keys.public_key_of(peer_id)


def check_state_url(url: str) -> None:
    """Raises MalformedError unless `url` is a file:// or s3:// URL, or "" for a log on peers."""
    if not url:
        return
    if len(url) > STATE_URL_CHARS_MAX or not url.isprintable():
        raise MalformedError(f"a state URL has up to {STATE_URL_CHARS_MAX} printable characters")
    if not url.startswith(STATE_SCHEMES):
        raise MalformedError(f"{url[:80]!r} is neither a file:// nor an s3:// URL")


def grants(manifest: records_pb2.Manifest, peer_id: str) -> bool:
    """Whether the owner allows a peer to orchestrate the network."""
    return manifest.any_orchestrator or peer_id in manifest.orchestrators


def check_name(what: str, name: str, chars_max: int = NAME_CHARS_MAX) -> None:
    """Raises MalformedError if a name is empty, too long, or not printable."""
    if not 0 < len(name) <= chars_max or not name.isprintable():
        raise MalformedError(f"a {what} name has 1 to {chars_max} printable characters")


@dataclass(frozen=True, slots=True)
class Terms:
    """The owner's restrictions on orchestrators; by default there are none.

    Attributes:
        allow: the peers that may orchestrate; empty: any peer.
        hosts_max: the most hosts that the network may use; 0: no limit.
        claims_max: the most claims over the network's lifetime; 0: no limit.
        expires_in_s: after this time, hosts accept no new VNodes; 0: never.
        hosts_min: the network starts on this many hosts, and keeps that number while available.
        pin: identifies the required initial states (`p2pnet.log.frozen`); replaces the nonce.
        community: the id of the community that it belongs to; `allow` are then its trusted nodes.
        generation, predecessors: of a community's network; see `Manifest` in `records.proto`.
    """

    allow: tuple[str, ...] = ()
    hosts_max: int = 0
    claims_max: int = 0
    expires_in_s: float = 0.0
    hosts_min: int = 0
    pin: records_pb2.Pin | None = None
    community: str = ""
    generation: int = 0
    predecessors: tuple[str, ...] = ()

    def check(self) -> None:
        """Raises UsageError for invalid terms."""
        if len(self.allow) > ORCHESTRATORS_MAX:
            raise UsageError(f"at most {ORCHESTRATORS_MAX} peers can be named as orchestrators")
        for peer_id in self.allow:
            try:
                keys.public_key_of(peer_id)
            except MalformedError as error:
                raise UsageError(
                    f"{error}: `p2pnet members` lists the ids of all members"
                ) from None
        hosts = self.hosts_min, self.hosts_max
        for what, number in (*(("hosts", count) for count in hosts), ("claims", self.claims_max)):
            if not 0 <= number < 2**32:
                raise UsageError(f"{number} is not a number of {what}")
        if 0 < self.hosts_max < self.hosts_min:
            raise UsageError(f"at least {hosts[0]} hosts and at most {hosts[1]} is impossible")
        if not 0 <= self.expires_in_s <= 100 * 365 * 86400:
            raise UsageError("a network ends within 100 years, or never")

    def candidates(self, alive: Sequence[str], name: str, first: str) -> list[str]:
        """The peers to ask to orchestrate: `first` if allowed, then those closest to the name.

        Raises:
            UsageError: no allowed peer is alive.
        """
        allowed = [peer for peer in alive if not self.allow or peer in self.allow]
        if not allowed:
            raise UsageError(
                "none of the peers that may orchestrate the network is online: "
                f"{', '.join(self.allow)}"
            )
        return sorted(by_distance(name_key(name), allowed), key=lambda peer: peer != first)
