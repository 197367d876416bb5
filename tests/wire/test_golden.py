"""Golden bytes: what the first v1 peers put on the wire, into the DHT and on their disks.

Changing any of them breaks all existing peers, records, logs, states and data directories. After
adding a message, `python tests/wire/test_golden.py` prints the new file.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
from google.protobuf.message import Message

sys.path.insert(0, str(Path(__file__).parent))
import breaking
from claims import Log
from small_network import small_graph

from p2pnet.base import keys
from p2pnet.base.keys import KeyPair
from p2pnet.compute.components import init_seed
from p2pnet.compute.state import encode_state, model_digest
from p2pnet.data.datasets import sample_order
from p2pnet.dht import snapshot
from p2pnet.dht import wire as kad
from p2pnet.dht.store import Hint, Tombstone
from p2pnet.gossip import snapshot as known
from p2pnet.gossip.statements import Versions, build_member_record, open_member_record
from p2pnet.hops.frames import first_frame
from p2pnet.hops.tensors import INT8_CODEC, RAW, encode
from p2pnet.log.replication.replica import LogReplica
from p2pnet.log.replication.replica_store import decided_record
from p2pnet.net.network import PeerInfo
from p2pnet.net.varint import frame
from p2pnet.records.keyspace import cid_of, network_key, vnode_key
from p2pnet.records.manifest import network_id_of
from p2pnet.records.record import ALLOCATION, make_record, serialise_set
from p2pnet.records.validators import open_record
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, records_pb2, session_pb2, vnode_pb2
from p2pnet.vnode.hosting.claims import LogPosition, follow, unseal_position

GOLDEN = Path(__file__).parent / "golden.json"
OWNER, HOST, CLAIMANT = (KeyPair.from_seed(bytes([n]) * 32) for n in (1, 2, 3))
WALL_MS = 1_790_000_000_000


def manifest() -> common_pb2.Signed:
    payload = records_pb2.Manifest(
        owner=OWNER.public_key, name="digits", spec_digest=b"\5" * 32, any_orchestrator=True,
        created_at_ms=WALL_MS, nonce=b"\6" * 16, micro_batches=1, compute_threads=1,
    )  # fmt: skip
    return OWNER.sign(keys.MANIFEST, payload.SerializeToString(deterministic=True))


def allocation() -> common_pb2.Signed:
    """An allocation's record: countersigned by the host, signed by the claimant."""
    network_id = network_id_of(manifest())
    body = records_pb2.Allocation(
        network_id=network_id, vnode="fc1", host=HOST.peer_id, addrs=["/ip4/127.0.0.1/tcp/4001"],
        term=7, claimant=CLAIMANT.peer_id, role="primary", lease_s=60, manifest=manifest(),
    )  # fmt: skip
    accepted = HOST.sign(keys.ACCEPTANCE, body.SerializeToString(deterministic=True))
    return make_record(
        CLAIMANT, vnode_key(network_id, "fc1"), ALLOCATION, term=7, sequence=9, ttl_s=60,
        issued_at_ms=WALL_MS, body=accepted.SerializeToString(deterministic=True),
    )  # fmt: skip


def log_entry() -> common_pb2.Signed:
    commit = log_pb2.Commit(
        term=7, step=40, states={"fc1": common_pb2.BlobRef(digest=b"\7" * 32, size_bytes=99)}
    )
    entry = log_pb2.LogEntry(
        network_id=network_id_of(manifest()), slot=3, commit=commit, log_replicas=[HOST.peer_id],
        previous=b"\x08" * 32,
    )  # fmt: skip
    return CLAIMANT.sign(keys.LOG_ENTRY, entry.SerializeToString(deterministic=True))


def step_id() -> vnode_pb2.StepId:
    return vnode_pb2.StepId(network_id=network_id_of(manifest()), term=7, step=41)


def training_log() -> Log:
    """A network's log with one claim and one commit, on one replica."""
    log = Log(small_graph(), log_replicas=["keeper"])
    log.claim("orchestrator", dict.fromkeys(log.graph.vnodes(), "host"))
    with mock.patch("p2pnet.log.new_entries.PROTOCOL_VERSION", 0):  # which commits once lacked
        log.commit("orchestrator", 3)
    return log


def files() -> dict[str, bytes]:
    """The files of a data directory, by their kind."""
    log = training_log()
    member_record = build_member_record(
        HOST, incarnation=1, sequence=2, addrs=("/ip4/127.0.0.1/tcp/4001",), versions=Versions(1, 1)
    )
    key = vnode_key(network_id_of(manifest()), "fc1")
    record = open_record(allocation(), key, WALL_MS)
    held = snapshot.StoreSnapshot(
        records=[(record, "10.0.0.0/24")],
        marks=[Tombstone(key, OWNER.peer_id, 6, 5, 2.0, "10.0.0.0/24", HOST.peer_id)],
        hints=[Hint(key, PeerInfo(HOST.peer_id, ("/ip4/127.0.0.1/tcp/4001",)), 3.0, "10.0.1.0/24")],
    )
    standing, newest = follow(LogPosition(log.network_id), log.manifest, log.entries)
    return {
        "file peers": known.serialise([known.KnownMember(member_record, WALL_MS)]),
        "file records": snapshot.serialise(held, WALL_MS),
        "file hosting": standing.seal(newest),
        "file keeper 1": decided_record(log.entries[0], log.proofs[0]),
        "file keeper 2": decided_record(log.entries[1], log.proofs[1]),
    }


def examples() -> dict[str, bytes | str]:
    """One example of everything that is persisted or sent."""
    array = np.arange(6, dtype=np.float32).reshape(2, 3) / 4
    network_id = network_id_of(manifest())
    tensor, payload = encode(array, RAW)
    train = vnode_pb2.TrainRequest(
        id=step_id(), vnode="fc2", direction=vnode_pb2.DIRECTION_BACKWARD, source="out",
        slot=0, tensor=tensor, decided_step=40, tensor_digest=b"\2" * 32,
    )  # fmt: skip
    hop = vnode_pb2.HopFrame(
        id=300, train=train, size_bytes=len(payload), timeout_ms=5000, hlc="1-2"
    )
    messages: dict[str, Message] = {
        "manifest": manifest(),
        "allocation": allocation(),
        "log entry": log_entry(),
        "advert": build_member_record(
            HOST, incarnation=1, sequence=2, versions=Versions(1, 1)
        ).signed,
        "session proof": session_pb2.OpenRequest(
            proof=HOST.sign(
                keys.SESSION, session_pb2.SessionProof(nonce=b"\1" * 32).SerializeToString()
            )
        ),
        "train": train,
        "report": orchestrator_pb2.ReportRequest(
            id=step_id(), vnode="loss",
            held=orchestrator_pb2.GradientsHeld(loss=0.5, correct=3, samples=8)
        ),
    }  # fmt: skip
    out: dict[str, bytes | str] = {
        name: message.SerializeToString(deterministic=True) for name, message in messages.items()
    }
    out["hop"] = first_frame(hop, memoryview(payload))
    out["hop, int8"] = bytes(encode(array, INT8_CODEC)[1])
    record = open_record(allocation(), vnode_key(network_id, "fc1"), WALL_MS)
    out["record set"] = serialise_set([record])
    out["kad request"] = frame(
        kad.serialise(kad.Message(kad.Kind.FIND_NODE, keys.peer_id_bytes(HOST.peer_id)))
    )
    out["state"] = encode_state({"param.weight": array}, 40)
    out["network id"] = network_id
    out["network key"] = network_key(network_id)
    out["cid"] = cid_of(vnode_key(network_id, "fc1"))
    out["peer id"] = HOST.peer_id
    out["model digest"] = model_digest({"fc1.weight": array})
    out["init seed"] = str(init_seed(0, "fc1"))
    out["sample order"] = " ".join(map(str, sample_order(12, 0, 1)))
    return out | files()


def text(value: bytes | str) -> str:
    return value.hex() if isinstance(value, bytes) else value


@pytest.mark.parametrize("name", sorted(examples()))
def test_bytes_match_v1(name: str) -> None:
    assert text(examples()[name]) == json.loads(GOLDEN.read_text())[name]


def test_every_golden_example_is_still_generated() -> None:
    assert sorted(examples()) == sorted(json.loads(GOLDEN.read_text()))


def test_v1_messages_are_still_readable() -> None:
    golden = json.loads(GOLDEN.read_text())
    network_id = golden["network id"]
    record = common_pb2.Signed.FromString(bytes.fromhex(golden["allocation"]))
    opened = open_record(record, vnode_key(network_id, "fc1"), WALL_MS)
    assert isinstance(opened.content, records_pb2.Allocation)
    assert (opened.author, opened.content.host) == (CLAIMANT.peer_id, HOST.peer_id)
    member_record = open_member_record(
        common_pb2.Signed.FromString(bytes.fromhex(golden["advert"]))
    )
    assert (member_record.peer_id, member_record.incarnation, member_record.sequence) == (
        HOST.peer_id,
        1,
        2,
    )


def test_v1_data_dir_still_opens() -> None:
    golden = json.loads(GOLDEN.read_text())
    stored = {name: bytes.fromhex(golden[name]) for name in files()}
    log = training_log()

    [member], dropped = known.parse(stored["file peers"])
    assert (member.member_record.peer_id, member.heard_at_ms, dropped) == (HOST.peer_id, WALL_MS, 0)

    [held] = snapshot.parse(stored["file records"], lambda: WALL_MS, open_record)
    assert [(record.author, source) for record, source in held.records] == [
        (CLAIMANT.peer_id, "10.0.0.0/24")
    ]
    assert [(mark.author, mark.term, mark.sequence) for mark in held.marks] == [
        (OWNER.peer_id, 6, 5)
    ]
    assert [hint.provider.peer_id for hint in held.hints] == [HOST.peer_id]
    assert not held.dropped

    standing, newest = unseal_position(log.network_id, stored["file hosting"])
    assert (standing.slot, standing.term, standing.committed_step) == (2, 1, 3)
    assert newest is not None
    assert newest[0] == log.entries[0]

    slots = {(log.network_id, slot): stored[f"file keeper {slot}"] for slot in (1, 2)}
    [history] = LogReplica.load(HOST, slots).histories()
    assert tuple(history.entries) == log.entries


def test_breaking_protocol_change_is_detected() -> None:
    old = breaking.describe()
    assert breaking.changes(old, old) == []
    for name in ("p2pnet.v1.Tensor#4", "p2pnet.v1.VNode.Hops", "p2pnet.v1.Codec=1"):
        gone = {key: value for key, value in old.items() if key != name}
        assert breaking.changes(old, gone) == [f"{name} ({old[name]}) is gone"]
        assert breaking.changes(old, old | {name: "string payload"}) != []
    assert breaking.changes(old, old | {"p2pnet.v1.Tensor#99": "string extra"}) == []


if __name__ == "__main__":
    GOLDEN.write_text(
        json.dumps({name: text(value) for name, value in examples().items()}, indent=0) + "\n"
    )
