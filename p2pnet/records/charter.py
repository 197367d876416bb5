"""Charters: a community's decisions about a model, signed by replaceable governors. Sans-I/O.

A charter is a service (`p2pnet.records.service`) whose list also states who may use the model, what
it is trained on, and which weights are released. Each decision is a new list that contains the
digest of the previous one, so the lists form a hash chain. A list's version is the time of its
proposal: versions do not collide by chance, and of two concurrent decisions the later one wins.

Governors are rotated like the root keys of The Update Framework (theupdateframework.github.io, "5.3
Update the root role"): the first list of new governors must also meet the threshold of the previous
ones. That list is stored under the ids of both sets, so followers of the old governors find the new
ones.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any

from p2pnet.base import keys
from p2pnet.base.keys import peer_id_of
from p2pnet.errors import MalformedError, SpecError, reraised
from p2pnet.records.access import ANYONE, Access
from p2pnet.records.manifest import TRUSTED_MAX, check_name, check_network_id, network_id_of, pin_of
from p2pnet.v1.common_pb2 import Signed
from p2pnet.v1.log_pb2 import JobScore
from p2pnet.v1.records_pb2 import (
    Charter,
    Community,
    Governors,
    Manifest,
    Origin,
    Release,
    ServiceManifest,
)

CHARTER_BYTES_MAX = 12 << 10  # with the signatures of 32 governors it fits into a DHT record
DATASETS_MAX = 16
COMMUNITY_DATASETS_MAX = 160  # with their weights they take 7 KiB
WEIGHT_MAX = 1000
WHY_CHARS_MAX = 200
CREDITS_MAX = 64  # hosts whose credits a fork carries over
LAPSE_MS_MAX = 90 * 86400 * 1000
LAPSE_MS = 14 * 86400 * 1000
CHARTER_VERSION_MAX = 2**53  # milliseconds
CHECKS = ("all", "auto")
VERIFIERS_MAX = 3
REVOKED_HOSTS_MAX = 64
MEMBER_DATA_BYTES = 64 << 20
MIX_TERMS = frozenset({"datasets", "weights"})  # keys of `shown`
_COMMUNITY_TERMS = ("check", "verifiers", "sample_registered", "member_data_bytes")
_KEY_BYTES = 32
_RELEASE_KEY_BYTES = (0, 33)
_DIGEST_CHARS = 64


def check(manifest: ServiceManifest) -> None:
    """Raises MalformedError if a charter-specific field of the manifest is invalid."""
    charter = manifest.charter
    is_first = is_first_list(manifest)
    if manifest.ByteSize() > CHARTER_BYTES_MAX:
        raise MalformedError(f"a charter has at most {CHARTER_BYTES_MAX >> 10} KiB")
    if manifest.version != manifest.issued_at_ms or manifest.version >= CHARTER_VERSION_MAX:
        raise MalformedError("a charter's version is not the time when it was proposed")
    if not 1 <= charter.begun_at_ms <= manifest.version:
        raise MalformedError("a charter has an invalid start time for its governors")
    if len(charter.previous) != (32 if not is_first or charter.origin.charter_id else 0):
        raise MalformedError("a charter lacks the digest of its previous list")
    if charter.HasField("before"):
        _check_before(manifest, charter.before)
    if charter.proposer not in (*manifest.governors, *charter.before.keys):
        raise MalformedError("a charter's list is not proposed by one of its governors")
    if not 0 < charter.lapses_at_ms - manifest.issued_at_ms <= LAPSE_MS_MAX:
        raise MalformedError(f"a proposal lapses within {LAPSE_MS_MAX // 86_400_000} days")
    if len(charter.why) > WHY_CHARS_MAX or not charter.why.isprintable():
        raise MalformedError(f"a reason has up to {WHY_CHARS_MAX} printable characters")
    if len(charter.release_key) not in _RELEASE_KEY_BYTES:
        raise MalformedError("a release key is a compressed P-256 key of 33 bytes")
    _check_use(charter)
    _check_origin(charter.origin, is_first=is_first)
    if charter.HasField("community"):
        _check_community(charter.community, manifest.governors)


def is_first_list(manifest: ServiceManifest) -> bool:
    """Whether the manifest is the first list of a charter."""
    charter = manifest.charter
    return bool(charter.begun_at_ms == manifest.version and not charter.HasField("before"))


def _check_before(manifest: ServiceManifest, before: Governors) -> None:
    if manifest.charter.begun_at_ms != manifest.version:
        raise MalformedError("a charter's new governors begin with their first list")
    known = list(before.keys)
    if known != sorted(set(known)) or any(len(key) != _KEY_BYTES for key in known):
        raise MalformedError("a charter's previous governors must be keys, sorted and unique")
    if not 1 <= before.threshold <= len(known):
        raise MalformedError("a charter's previous threshold is out of range")
    if not 1 <= before.begun_at_ms < manifest.charter.begun_at_ms:
        raise MalformedError("a charter's new governors must start after the previous ones")
    if (known, before.threshold) == (list(manifest.governors), manifest.threshold):
        raise MalformedError("a charter's new governors are the same as the previous ones")


def _check_use(charter: Charter) -> None:
    with reraised(SpecError, as_=MalformedError):
        access_of(charter).check()
    _check_datasets(charter)
    if charter.HasField("release"):
        release = charter.release
        check_name("release", release.name)
        check_network_id(release.network_id)
        check_network_id(release.of)
        if len(release.model_digest) != _DIGEST_CHARS:
            raise MalformedError("a release has no digest of its weights")
        if len(release.content) not in (0, 32):
            raise MalformedError("a release's content is not a SHA-256")


def _check_datasets(charter: Charter) -> None:
    datasets, weights = list(charter.datasets), list(charter.dataset_weights)
    is_community = charter.HasField("community")
    most = COMMUNITY_DATASETS_MAX if is_community else DATASETS_MAX
    if len(datasets) > most or datasets != sorted(set(datasets)):
        raise MalformedError(f"a charter names up to {most} datasets, sorted, each once")
    for dataset_id in datasets:
        check_network_id(dataset_id)
    if weights and (not is_community or len(weights) != len(datasets)):
        raise MalformedError("only a community's datasets have weights, one each")
    if not all(0 < weight <= WEIGHT_MAX for weight in weights):
        raise MalformedError(f"a dataset's weight is above 0, and at most {WEIGHT_MAX}")


def mix_of(charter: Charter) -> dict[str, float]:
    """The weight of each dataset that a valid charter lists, by id."""
    weights = charter.dataset_weights or [1.0] * len(charter.datasets)
    return dict(zip(charter.datasets, weights, strict=True))


def _check_origin(origin: Origin, *, is_first: bool) -> None:
    if not origin.ByteSize():
        return
    if not is_first or len(origin.credits) > CREDITS_MAX:
        raise MalformedError("only the first list of a fork may have an origin")
    check_network_id(origin.network_id)
    if origin.charter_id:
        check_network_id(origin.charter_id)
    for credit in origin.credits:
        keys.public_key_of(credit.peer_id)


def _check_community(community: Community, governors: Iterable[bytes]) -> None:
    check_network_id(community.id)
    trusted = list(community.trusted)
    if not 0 < len(trusted) <= TRUSTED_MAX or trusted != sorted(set(trusted)):
        raise MalformedError(f"a community has 1 to {TRUSTED_MAX} trusted nodes, sorted, each once")
    for peer_id in trusted:
        keys.public_key_of(peer_id)
    revoked = list(community.revoked)
    if len(revoked) > REVOKED_HOSTS_MAX or any(len(key) != _KEY_BYTES for key in revoked):
        raise MalformedError(f"a charter revokes up to {REVOKED_HOSTS_MAX} hosts, by their keys")
    if community.check not in CHECKS:
        raise MalformedError(f"a community's `check` is {' or '.join(CHECKS)}")
    if not 1 <= community.verifiers <= VERIFIERS_MAX:
        raise MalformedError(f"an update has 1 to {VERIFIERS_MAX} verifiers")
    if not set(community.names) <= {*trusted, *map(peer_id_of, governors)}:
        raise MalformedError("a community names only its trusted nodes and governors")
    for name in community.names.values():
        check_name("machine", name)


def access_of(charter: Charter) -> Access:
    """The charter's access rules: who may train, run and export the model."""
    return Access(charter.train or ANYONE, charter.infer or ANYONE, charter.export or ANYONE)


def content_of(manifest: Manifest) -> bytes:
    """Identifies a release's layers and pinned weights, whichever nodes it runs on."""
    pin = pin_of(manifest)
    weights = manifest.nonce if pin is None else pin.states_digest + bytes.fromhex(pin.model_digest)
    return keys.sha256(manifest.spec_digest + weights)


def is_release(release: Release, signed: Signed) -> bool:
    """Whether the network with this verified manifest is what governors signed as `release`."""
    if release.content:
        return content_of(Manifest.FromString(signed.payload)) == release.content
    return network_id_of(signed) == release.network_id


# Creating lists


@dataclass(frozen=True, slots=True)
class Changes:
    """The changes that a proposal makes. None and () mean no change.

    Attributes:
        add, remove: governors' public keys. An added governor may also submit networks.
        access: access rules by kind of use, as in a spec.
        datasets: ids of the training datasets; replaces the previous ones.
        weights: in a community, the weights of `datasets` that are not 1, by id.
        networks, drop: ids of networks that volunteers should start or stop hosting.
        release_key: a compressed P-256 public key.
        community: makes the charter a community with this id, which must be the charter's own.
        trust, distrust: peer ids of the trusted nodes that a community gains or loses.
        check, verifiers, member_data_bytes: a community's terms; see `records.proto`.
        names: the machine names of a community's trusted nodes and governors, by peer id.
        new_generation: ends a community's networks, as a change of its trusted nodes does.
        private: makes a community admit only invited machines, for good.
        sample_registered: whether only a sample of registered machines' updates is verified.
        revoked: the peer ids of the hosts that the governors in `remove` have revoked.
    """

    add: tuple[bytes, ...] = ()
    remove: tuple[bytes, ...] = ()
    threshold: int | None = None
    access: Mapping[str, object] | None = None
    datasets: tuple[str, ...] | None = None
    networks: tuple[str, ...] = ()
    drop: tuple[str, ...] = ()
    release: Release | None = None
    release_key: bytes | None = None
    community: str = ""
    trust: tuple[str, ...] = ()
    distrust: tuple[str, ...] = ()
    check: str | None = None
    verifiers: int | None = None
    member_data_bytes: int | None = None
    weights: Mapping[str, float] | None = None
    names: Mapping[str, str] | None = None
    new_generation: bool = False
    private: bool = False
    sample_registered: bool | None = None
    revoked: tuple[str, ...] = ()


NO_CHANGES = Changes()


def next_manifest(
    payload: bytes,
    changes: Changes,
    *,
    proposer: bytes,
    now_ms: int,
    why: str = "",
    lapse_ms: int = LAPSE_MS,
) -> ServiceManifest:
    """Builds the list that would succeed `payload`, with `changes` applied.

    Raises:
        SpecError: the access rules are invalid.
    """
    manifest = ServiceManifest.FromString(payload)
    charter = manifest.charter
    before = Governors(
        threshold=manifest.threshold, keys=manifest.governors, begun_at_ms=charter.begun_at_ms
    )
    # The version must increase even if this machine's clock is behind.
    manifest.issued_at_ms = manifest.version = max(now_ms, manifest.version + 1)
    charter.previous, charter.proposer, charter.why = keys.sha256(payload), proposer, why
    charter.lapses_at_ms = manifest.issued_at_ms + lapse_ms
    charter.ClearField("origin")
    charter.ClearField("before")
    now = sorted({*manifest.governors, *changes.add} - {*changes.remove})
    if changes.threshold is not None:
        manifest.threshold = changes.threshold
    if (now, manifest.threshold) != (list(before.keys), before.threshold):
        charter.before.CopyFrom(before)
        charter.begun_at_ms = manifest.issued_at_ms
        _replace(manifest.governors, now)
        _replace(manifest.owners, {*manifest.owners, *changes.add} - {*changes.remove})
    apply(manifest, changes)
    return manifest


def apply(manifest: ServiceManifest, changes: Changes) -> None:
    """Applies all changes except those to governors; raises SpecError for invalid access rules."""
    charter = manifest.charter
    access = access_of(charter).changed(changes.access or {})
    charter.train, charter.infer, charter.export = (
        "" if who == ANYONE else who for who in (access.train, access.infer, access.export)
    )
    if changes.datasets is not None:
        _replace(charter.datasets, changes.datasets)
        weights = [(changes.weights or {}).get(name, 1.0) for name in charter.datasets]
        charter.dataset_weights[:] = weights if {*weights} - {1.0} else []
    networks = {*manifest.networks, *changes.networks} - {*changes.drop}
    if changes.release is not None:  # volunteers host the new release instead of the old one
        networks -= {charter.release.network_id}
        networks |= {changes.release.network_id, changes.release.of}
        charter.release.CopyFrom(changes.release)
    _replace(manifest.networks, networks)
    if changes.release_key is not None:
        charter.release_key = changes.release_key
    _apply_to_community(charter, changes)
    if charter.HasField("community"):
        _rename(charter.community, manifest.governors, changes.names or {})
        revoked = charter.community.revoked
        _replace(revoked, {*revoked, *map(keys.public_key_of, changes.revoked)})


def _apply_to_community(charter: Charter, changes: Changes) -> None:
    if changes.community and not charter.HasField("community"):
        charter.community.CopyFrom(
            Community(
                id=changes.community, check="all", verifiers=1, member_data_bytes=MEMBER_DATA_BYTES
            )
        )
    terms = {name: getattr(changes, name) for name in _COMMUNITY_TERMS}
    terms = {name: value for name, value in terms.items() if value is not None}
    if changes.private:
        terms["is_private"] = True
    if not (terms or changes.trust or changes.distrust or changes.new_generation):
        return
    if not charter.HasField("community"):
        raise SpecError("this charter is not a community: `p2pnet community create` makes one")
    community = charter.community
    before = list(community.trusted)
    _replace(community.trusted, {*before, *changes.trust} - {*changes.distrust})
    if changes.new_generation or (before and before != community.trusted):
        community.generation += 1
    for name, value in terms.items():
        setattr(community, name, value)


def _rename(community: Community, governors: Iterable[bytes], given: Mapping[str, str]) -> None:
    """Adds the given names, and forgets those of former trusted nodes and governors."""
    names = {**community.names, **given}
    community.ClearField("names")
    for peer_id in (*community.trusted, *map(peer_id_of, governors)):
        if names.get(peer_id):
            community.names[peer_id] = names[peer_id]


def _replace(field: Any, values: Iterable[Any]) -> None:
    values = sorted(set(values))
    del field[:]
    field.extend(values)


# Display


def shown(manifest: ServiceManifest) -> dict[str, Any]:
    """The charter's content as a dict, without the fields that only serve its signatures."""
    charter = manifest.charter
    return {
        "governors": [peer_id_of(key) for key in manifest.governors],
        "threshold": manifest.threshold,
        **access_of(charter).shown(),
        "datasets": list(charter.datasets),
        "release": release_shown(charter.release) if charter.HasField("release") else None,
        "networks": list(manifest.networks),
        "owners": [peer_id_of(key) for key in manifest.owners],
        "release_key": charter.release_key.hex() or None,
        **({"weights": _weights_shown(charter)} if charter.HasField("community") else {}),
        **(_community_shown(charter.community) if charter.HasField("community") else {}),
    }


def _weights_shown(charter: Charter) -> list[str]:
    return [f"{name}#weight={weight}" for name, weight in mix_of(charter).items() if weight != 1]


def _community_shown(community: Community) -> dict[str, Any]:
    terms = {name: getattr(community, name) for name in _COMMUNITY_TERMS}
    return {"trusted": list(community.trusted), "private": community.is_private, **terms}


def release_shown(release: Release) -> dict[str, Any]:
    fields = "model_digest", "name", "network_id", "of", "step"
    row = {key: getattr(release, key) for key in fields}
    if release.content:  # a community's
        row["score"] = _score_shown(release.score) if release.HasField("score") else None
    return row


def _score_shown(score: JobScore) -> dict[str, Any]:
    accuracy = score.correct / score.answers if score.answers else None
    return {"loss": score.loss, "accuracy": accuracy}


def differences(was: bytes | None, payload: bytes) -> dict[str, tuple[Any, Any]]:
    """The keys of `shown` whose values differ between two lists, each with (old, new) values."""
    now = shown(ServiceManifest.FromString(payload))
    before = {} if was is None else shown(ServiceManifest.FromString(was))
    return {key: (before.get(key), now[key]) for key in now if before.get(key) != now[key]}
