"""After a downgrade, files that a newer p2pnet wrote are reported and left untouched."""

from __future__ import annotations

import base64
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import safetensors.numpy

from p2pnet.base import keys
from p2pnet.base.datadir import SEALED, read_whole, write_whole
from p2pnet.base.keys import KeyPair
from p2pnet.base.versioned_files import seal
from p2pnet.compute.state import decode_state
from p2pnet.dht import snapshot
from p2pnet.dht.request_handler import LocalState
from p2pnet.errors import LocalError, NewerError, P2PNetError, ResourceError
from p2pnet.gossip import snapshot as members
from p2pnet.log.entries import open_stored
from p2pnet.log.replication.replica import LogReplica
from p2pnet.net import identity
from p2pnet.records import credentials
from p2pnet.records.validators import open_record
from p2pnet.storage.dataset_service import DatasetService
from p2pnet.v1 import common_pb2, log_pb2, records_pb2
from p2pnet.vnode.hosting.claims import unseal_position

KEY = KeyPair.from_seed(bytes([7]) * 32)
NETWORK = "ab" * 16
NEW_FIELD = b"\xa2\x1f\x03new"  # field number 500, which no message has


def signed(domain: bytes, payload: bytes) -> common_pb2.Signed:
    """A statement with a field that this version does not know."""
    return KEY.sign(domain, payload + NEW_FIELD)


def entry() -> common_pb2.Signed:
    """Returns a log entry with an unknown field."""
    newer_version = log_pb2.LogEntry(network_id=NETWORK, slot=1, claim=log_pb2.Claim(term=1))
    return signed(keys.LOG_ENTRY, newer_version.SerializeToString(deterministic=True))


def _log_replica(file: Path) -> object:
    file.write_bytes(log_pb2.PrepareReply(decided=True, entry=entry()).SerializeToString())
    return LogReplica.load(KEY, {(NETWORK, 1): file.read_bytes()})


def _stored_entry(file: Path) -> object:
    file.write_bytes(entry().SerializeToString())
    return open_stored(file.read_bytes(), NETWORK, 1, str(file))


def _dataset(file: Path) -> object:
    about = records_pb2.Dataset(owner=KEY.public_key).SerializeToString(deterministic=True)
    file.write_bytes(signed(keys.DATASET_DESCRIPTOR, about).SerializeToString())
    peers: Any = SimpleNamespace(keypair=KEY)
    return DatasetService(peers, None, file.parent)  # type: ignore[arg-type]


def _identity(file: Path) -> object:
    file.write_bytes(seal(b"key", 1, bytes(64)))
    file.chmod(0o600)
    return identity.load_or_create(file)


def _sealed(kind: bytes, read: Callable[[bytes], object]) -> Callable[[Path], object]:
    def reads(file: Path) -> object:
        file.write_bytes(seal(kind, 2, b"another layout"))
        return read(file.read_bytes())

    return reads


def _state(file: Path) -> object:
    file.write_bytes(safetensors.numpy.save({"w": np.zeros(1)}, {"step": "3", "format": "2"}))
    return decode_state(file.read_bytes())


READERS: dict[str, Callable[[Path], object]] = {
    "identity": _identity,
    "keeper": _log_replica,
    "entry": _stored_entry,
    "dataset": _dataset,
    "members": _sealed(members.PEERS_FILE.kind, members.parse),
    "records": _sealed(
        snapshot.STORE_FILE.kind, lambda data: snapshot.parse(data, lambda: 0, open_record)
    ),
    "state": _state,
    "hosting": _sealed(b"host", lambda data: unseal_position(NETWORK, data)),
}


@pytest.mark.parametrize("read", READERS.values(), ids=READERS)
def test_each_reader_reports_that_a_newer_version_wrote_the_file(
    tmp_path: Path, read: Callable[[Path], object]
) -> None:
    file = tmp_path / "file"
    with pytest.raises(LocalError, match=r"written by a newer p2pnet: update this one") as error:
        read(file)
    assert "damaged" not in str(error.value)
    assert "delete" not in str(error.value)
    assert file.exists()


@pytest.mark.parametrize(
    ("old", "new", "written"),
    [
        (seal(b"dht", 1, b"a"), seal(b"dht", 1, b"b"), True),
        (seal(b"dht", 1, b"a"), seal(b"dht", 2, b"b"), True),
        (seal(b"dht", 2, b"a"), seal(b"dht", 1, b"b"), False),
        (seal(b"day", 1, b"a"), b'{"day": ""}', False),
        (b'{"day": ""}', seal(b"day", 1, b"a"), True),
        (b"", b"", True),
        (SEALED, SEALED, True),
    ],
    ids=["same", "upgrade", "downgrade", "was-plain", "is-plain", "empty", "cut"],
)
def test_only_newer_formats_are_protected_from_overwriting(
    tmp_path: Path, old: bytes, new: bytes, written: bool
) -> None:
    file = tmp_path / "file"
    file.write_bytes(old)
    if written:
        write_whole(file, new)
    else:
        with pytest.raises(ResourceError):
            write_whole(file, new)
    assert read_whole(file, 1 << 20) == (new if written else old)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_messages_of_newer_peers_are_not_reported_as_forged() -> None:
    kind = records_pb2.Record(key=b"k", ttl_s=60, issued_at_ms=1)
    kind.ParseFromString(kind.SerializeToString() + b"\x10\x63")  # kind 99
    record = KEY.sign(keys.RECORD, kind.SerializeToString(deterministic=True))
    with pytest.raises(NewerError):
        open_record(record, b"k", 1)
    with pytest.raises(NewerError):
        open_record(signed(keys.RECORD, b""), b"k", 1)
    holder = LocalState(KEY.peer_id, open_record, server=True)
    held = records_pb2.RecordSet(version=1, records=[records_pb2.HeldRecord(record=record)])
    assert holder.open(b"k", held.SerializeToString(), 1) == []
    assert (holder.records_refused, holder.records_newer) == (1, 1)


def test_a_credential_of_a_newer_version(tmp_path: Path) -> None:
    made = credentials.issue(KEY, KEY.peer_id, 1, 10)
    newer_version = KEY.sign(keys.CREDENTIAL, made.payload + NEW_FIELD)
    (tmp_path / "credential").write_bytes(base64.b64encode(newer_version.SerializeToString()))
    with pytest.raises(P2PNetError, match="written by a newer p2pnet"):
        credentials.read_credential(tmp_path / "credential")
