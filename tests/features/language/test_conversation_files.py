"""`p2pnet train --data` with a file of conversations."""

from __future__ import annotations

from pathlib import Path

import pytest
from local_data import reader, taken
from small_network import small_graph

from p2pnet.client.training.data_sources import TrainingData
from p2pnet.errors import UsageError


def test_conversations_need_a_language_model(tmp_path: Path) -> None:
    path = tmp_path / "a.jsonl"
    path.write_text('{"prompt": "2+2=", "completion": "4"}\n{"prompt": "1+2=", "completion": "3"}')
    x, y = taken(str(path), reader(8))
    assert (x.shape, y.shape) == ((2, 8), (2, 8))
    assert y[0].tolist() == [-100, -100, -100, ord("4"), *[-100] * 4]
    assert len(taken(f"{path}[1:]", reader(8))[0]) == 1
    assert len(taken(f"{tmp_path}/*.jsonl", reader(8))[0]) == 2
    with pytest.raises(UsageError, match="small is not a language model"):
        taken(str(path), small_graph())
    with pytest.raises(UsageError, match=r"the samples of .*a\.jsonl depend on the network"):
        TrainingData(str(path)).about()
