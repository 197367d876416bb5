"""Dataset shards are deterministic, and reassemble with their class and column names."""

from __future__ import annotations

from types import SimpleNamespace

import numpy as np
import pytest
from safetensors.numpy import save

from p2pnet.data.labels import NAMELESS, Names
from p2pnet.data.shards import DiskDataset, encode_shards
from p2pnet.errors import ForgedError, ResourceError, UsageError

X, Y = np.arange(30, dtype=np.float32).reshape(10, 3), np.arange(10) % 2


@pytest.mark.parametrize("names", [NAMELESS, Names(("ä", "b")), Names(("ä", "b"), ("x", "y", "z"))])
def test_shards_are_deterministic_and_reassemble(names: Names) -> None:
    parts = list(encode_shards(X, Y, 4, names))
    assert all(list(encode_shards(X, Y, 4, names)) == parts for _ in range(20))
    data = DiskDataset(10, [("float32", (3,)), ("int64", ())])
    for number, part in enumerate(parts):
        data.put(4 * number, min(4, 10 - 4 * number), part)
    assert np.array_equal(data.x, X)
    assert np.array_equal(data.y, Y)
    assert data.names == names


@pytest.mark.parametrize("about", ["[]", "7", '{"classes": 1}', '{"classes": [1]}', "{"])
def test_malformed_names_are_the_peers_fault(about: str) -> None:
    part = save({"x": X, "y": Y}, {"names": about})
    with pytest.raises(ForgedError, match="does not match its dataset"):
        DiskDataset(10, [("float32", (3,)), ("int64", ())]).put(0, 10, part)


def test_too_many_class_names_are_refused() -> None:
    with pytest.raises(UsageError, match="10000 different texts: is that the right column"):
        next(encode_shards(X, Y, 10, Names(tuple(f"{number}" * 30 for number in range(10_000)))))


def test_a_dataset_that_exceeds_the_free_space_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("shutil.disk_usage", lambda _: SimpleNamespace(free=200))
    columns = [("float32", (3,)), ("int64", ())]
    DiskDataset(10, columns)
    with pytest.raises(ResourceError, match="make room"):
        DiskDataset(11, columns)
