"""Tensors are read from a state's file in parts, and damage never reaches a result."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
import pytest

from p2pnet.base.keys import sha256
from p2pnet.compute.state import encode_state
from p2pnet.compute.weights.disk_state import CheckedFile, DamagedStateError, DiskState
from p2pnet.compute.weights.layer_window import LayerWindow
from p2pnet.storage.blob_store import BlobStore

MATRIX = np.random.default_rng(0).standard_normal((700, 130), np.float32)  # three chunks
STATE = encode_state({"matrix": MATRIX, "odd": np.arange(3, dtype=np.uint8)}, 0)
NAME = sha256(STATE).hex()


@pytest.fixture
def store(tmp_path: Path) -> BlobStore:
    made = BlobStore(tmp_path, 1 << 30)
    made.put(STATE)
    return made


def opened(store: BlobStore) -> DiskState:
    file = CheckedFile(partial(store.open_unverified, NAME), sha256(STATE))
    return DiskState(file, LayerWindow(), None)


def test_rows_equal_those_of_the_array(store: BlobStore) -> None:
    tensors = opened(store).tensors
    assert np.asarray(tensors["odd"]).tolist() == [0, 1, 2]
    for rows in (slice(None), slice(250, 900), np.array([699, 0, 251, 252, 0]), np.arange(0)):
        assert np.array_equal(tensors["matrix"][rows], MATRIX[rows])
    with pytest.raises(IndexError):
        tensors["matrix"][np.array([700])]


@pytest.mark.parametrize("damage", ["changed", "truncated", "deleted"])
def test_damage_is_noticed_until_the_file_is_replaced(store: BlobStore, damage: str) -> None:
    matrix, middle = opened(store).tensors["matrix"], len(STATE) // 2
    if damage == "deleted":
        store.drop(NAME)
    else:
        rest = bytes([STATE[middle] ^ 1]) + STATE[middle + 1 :] if damage == "changed" else b""
        (store.path / NAME).write_bytes(STATE[:middle] + rest)
    with pytest.raises(DamagedStateError):
        np.asarray(matrix)
    with pytest.raises(DamagedStateError):
        opened(store)
    store.put(STATE)
    assert np.array_equal(np.asarray(matrix), MATRIX)
