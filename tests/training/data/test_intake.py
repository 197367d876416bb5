"""Every form of data is recognized as one typed value."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, TensorDataset

from p2pnet.errors import UsageError
from p2pnet.training.data.intake import recognize, whole_dataset
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.epochs import BatchFunction, BatchIterable, TorchDataset

pytestmark = pytest.mark.runs_on("asyncio")

X, Y = np.arange(8, dtype=np.float32).reshape(4, 2), np.arange(4) % 2
DATASET = TensorDataset(torch.from_numpy(X), torch.from_numpy(Y))
FORMS: dict[str, tuple[Any, type]] = {
    "reference": ("digits:train", TrainingData),
    "references": (["digits:train", "digits:test"], TrainingData),
    "records": ([{"text": "a"}, {"text": "b"}], TrainingData),
    "conversations": ([[{"role": "user", "content": "a"}] * 2] * 2, TrainingData),
    "arrays": ((X, Y), TrainingData),
    "arrays in a list": ([X, Y], TrainingData),
    "tensor and list": ((torch.from_numpy(X), Y.tolist()), TrainingData),
    "two samples in lists": (([[1, 2], [3, 4]], [0, 1]), TrainingData),
    "one batch": ([(X, Y)], BatchIterable),
    "two batches": (((X, Y), (X, Y)), BatchIterable),
    "loader": (DataLoader(DATASET, 2), BatchIterable),
    "dataset": (DATASET, TorchDataset),
    "function": (lambda epoch: [(X, Y)], BatchFunction),
}


@pytest.mark.parametrize("form", FORMS)
async def test_each_form_has_its_type_and_is_recognized_only_once(form: str) -> None:
    given, kind = FORMS[form]
    found = await recognize(given)
    assert type(found) is kind
    assert await recognize(found) is found


async def test_a_path_is_a_reference(tmp_path: Path) -> None:
    (path := tmp_path / "t.csv").write_text("a,b,price\n1,2,3\n")
    data = await whole_dataset(await recognize(path, columns="b", label="price"), "test")
    assert data.names.columns == ("b",)
    mixture = await whole_dataset(await recognize([path, path], label="price"), "test")
    assert [part.names.columns for part, _ in mixture.parts] == [("a", "b")] * 2


async def test_only_tables_have_columns() -> None:
    with pytest.raises(UsageError, match="columns and label need a table"):
        await recognize((X, Y), label="price")


async def test_batches_are_no_whole_dataset() -> None:
    with pytest.raises(UsageError, match=r"fine_tune needs a file's name, .* use `train`"):
        await whole_dataset(await recognize([(X, Y)]), "fine_tune")
