"""`TrainingData`: converting each kind of `--data` for a network."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from local_data import language_model, open_data
from small_network import small_graph

from p2pnet.data.datasets import batches, steps_of
from p2pnet.errors import UsageError
from p2pnet.graph.spec import load_spec
from p2pnet.training.data.training_data import TrainingData


def test_a_text_is_cut_to_the_networks_length(tmp_path: Path) -> None:
    path = tmp_path / "text"
    path.write_bytes(bytes(range(14, 114)))
    graph = language_model(8)
    x, y = open_data(f"text:{path}", graph)
    assert x.shape == (12, *graph.inputs["x"].shape)
    assert y.shape == (12, *graph.target.shape)
    assert np.array_equal(y, x + 1)


@pytest.mark.parametrize(("rows", "part"), [("[2:5]", slice(2, 5)), ("[10:]", slice(10, None))])
def test_row_selection_of_a_text_counts_sequences(tmp_path: Path, rows: str, part: slice) -> None:
    path = tmp_path / "text"
    path.write_bytes(bytes(range(14, 114)))
    x, y = open_data(f"text:{path}", language_model(8))
    some_x, some_y = open_data(f"text:{path}{rows}", language_model(8))
    assert np.array_equal(some_x, x[part])
    assert np.array_equal(some_y, y[part])
    assert len(open_data("python-reference:train[0:640]", language_model(32))[0]) == 640
    with pytest.raises(UsageError, match="samples depend on the network"):
        TrainingData(f"text:{path}{rows}").about()


def test_text_needs_a_language_model_and_other_data_is_unchanged() -> None:
    with pytest.raises(UsageError, match="small is not a language model"):
        open_data("python-reference:test", small_graph())
    assert len(open_data("digits:test", load_spec("digits"))[0]) == 360


def test_images_are_resized_for_the_network(tmp_path: Path) -> None:
    image = pytest.importorskip("PIL.Image")
    for name, side in (("cats", 8), ("dogs", 12)):
        (tmp_path / name).mkdir()
        image.new("RGB", (side, side)).save(tmp_path / name / "1.png")
    nodes = [
        {"id": "flat", "type": "Flatten"},
        {"id": "fc", "type": "Linear", "config": {"in_features": 48, "out_features": 2}},
    ]
    loss = {"id": "loss", "type": "CrossEntropyLoss"}
    graph = load_spec(
        {
            "name": "pets", "inputs": {"x": {"shape": [3, 4, 4]}}, "nodes": nodes, "loss": loss,
            "optimizer": {"type": "SGD"},
        }
    )  # fmt: skip
    x, y = open_data(str(tmp_path), graph)
    assert (x.shape, y.tolist()) == ((2, 3, 4, 4), [0, 1])
    assert TrainingData(str(tmp_path)).names.classes == ("cats", "dogs")


@pytest.mark.parametrize("ref", ["text:/not/there", "python-reference:", "file:///not/there.npz"])
def test_missing_data_is_reported_before_connecting(ref: str) -> None:
    with pytest.raises(UsageError):
        TrainingData(ref)


def test_stored_dataset_refuses_a_column_selection() -> None:
    with pytest.raises(UsageError, match=r"houses is not a file, .* 'new\.csv#label=price'"):
        TrainingData("houses#label=price")


@pytest.mark.parametrize("smallest", [1, 2, 4, 5])
@pytest.mark.parametrize("samples", [3, 8, 10, 11])
def test_step_count_matches_the_number_of_batches(samples: int, smallest: int) -> None:
    x = np.zeros((samples, 1))
    fed = list(batches(x, x, 4, 0, 1, smallest=smallest))
    assert steps_of(samples, 4, smallest) == len(fed)
