"""Keys, a manifest and ready-made entries for the tests of the log."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.log import compaction, new_entries
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History, log_replicas_of_next
from p2pnet.log.new_entries import new_claim, new_commit
from p2pnet.log.replication import replica
from p2pnet.log.replication.quorum import majority, prove, vote
from p2pnet.log.replication.replica_store import decided_record
from p2pnet.v1 import common_pb2, log_pb2, records_pb2


def key(number: int) -> KeyPair:
    return KeyPair.from_seed(bytes([number]) * 32)


OWNER = key(200)
GRAPH = b'{"a": "graph"}'
GENESIS = log_pb2.Genesis(graph=GRAPH)
HOME = "file:///nowhere"


def keys_of(pairs: Sequence[KeyPair]) -> list[str]:
    return sorted(pair.peer_id for pair in pairs)


def manifest(
    *granted: KeyPair,
    anybody: bool = False,
    log_replicas: Sequence[str] = (),
    url: str = HOME,
    spec_digest: bytes = sha256(GRAPH),
    **fields: Any,
) -> common_pb2.Signed:
    """A manifest for a log on `log_replicas`, or else in a store."""
    body = records_pb2.Manifest(
        owner=OWNER.public_key,
        name="digits",
        spec_digest=spec_digest,
        any_orchestrator=anybody,
        orchestrators=[pair.peer_id for pair in granted],
        log_replicas=sorted(log_replicas),
        state_url="" if log_replicas else url,
        **fields,
    )
    return OWNER.sign(keys.MANIFEST, body.SerializeToString(deterministic=True))


def network_of(signed: common_pb2.Signed) -> str:
    return sha256(signed.payload)[:16].hex()


OPEN = manifest(anybody=True)
NETWORK = network_of(OPEN)


def states(text: str = "state") -> dict[str, common_pb2.BlobRef]:
    return {"fc1": common_pb2.BlobRef(digest=sha256(text.encode()), size_bytes=5)}


def claim(history: History, pair: KeyPair, signed: common_pb2.Signed = OPEN, **more: Any) -> Any:
    """The next claim by `pair`, placing the VNode on itself; the first has the genesis."""
    given: dict[str, Any] = {"placement": {"fc1": pair.peer_id}} | more
    if not history.term:
        given.setdefault("genesis", GENESIS)
    return new_claim(history, pair, signed, **given)


def claimed(pair: KeyPair, signed: common_pb2.Signed = OPEN, *, commits: int = 0) -> History:
    """A history of one claim by `pair` and some commits at steps 20, 40, ..."""
    history = History(network_of(signed))
    assert history.add(claim(history, pair, signed)) == ""
    for number in range(1, commits + 1):
        assert history.add(new_commit(history, pair, 20 * number, states(str(number)))) == ""
    return history


def proof_of(
    history: History, signed: common_pb2.Signed, pairs: Mapping[str, KeyPair], round_: int = 1
) -> log_pb2.Proof:
    """A proof from the first quorum of the replicas of the history's next slot."""
    log_replicas = log_replicas_of_next(history, signed)
    ballot = log_pb2.Ballot(round=round_, proposer=log_replicas[0])
    voters = log_replicas[: majority(log_replicas)]
    return prove(ballot, {name: vote(pairs[name], ballot, signed) for name in voters})


def proofs_of(history: History, pairs: Mapping[str, KeyPair]) -> dict[int, log_pb2.Proof]:
    """A proof for each entry, by slot."""
    so_far = History(history.network_id)
    proofs: dict[int, log_pb2.Proof] = {}
    for slot, signed in enumerate(history.entries, start=1):
        proofs[slot] = proof_of(so_far, signed, pairs)
        so_far.add(signed)
    return proofs


def resign(
    pair: KeyPair, signed: common_pb2.Signed, **changes: object
) -> tuple[common_pb2.Signed, log_pb2.LogEntry]:
    """Re-signs an entry after changing fields of it or of its claim."""
    entry = log_pb2.LogEntry.FromString(signed.payload)
    for name, value in changes.items():
        part: Any = entry if name in log_pb2.LogEntry.DESCRIPTOR.fields_by_name else entry.claim
        if name in ("log_replicas", "hosts"):
            del getattr(part, name)[:]
            getattr(part, name).extend(value)
        elif name == "placement":
            part.placement.clear()
            part.placement.update(value)  # type: ignore[arg-type]
        else:
            setattr(part, name, value)
    return pair.sign(keys.LOG_ENTRY, entry.SerializeToString(deterministic=True)), entry


def slot_of(signed: common_pb2.Signed) -> int:
    return int(parse_entry(signed).slot)


def dump(core: replica.LogReplica) -> dict[tuple[str, int], bytes]:
    """What a replica's effects so far should have left on disk, by (network id, slot)."""
    records = {
        (network_id, replica._TOMBSTONE): gone.SerializeToString()
        for network_id, gone in core._gone.items()
    }
    if core._floor is not None:
        records[replica._FLOOR] = replica._floor_record(core._floor)
    for network_id, log in sorted(core._logs.items()):
        for signed, proof in log.since(1):
            records[network_id, parse_entry(signed).slot] = decided_record(signed, proof)
        if log.promised is not None:
            records[network_id, log.history.next_slot] = log.open_record()
    return records


def stored_checkpoint(
    history: History, author: KeyPair, form: compaction.Format
) -> common_pb2.Signed:
    """A checkpoint in a format that only stored logs have."""
    entry = log_pb2.LogEntry(checkpoint=history.checkpoint(0, form))
    return new_entries._sign(history, author, entry)
