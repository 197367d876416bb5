"""An exported ONNX file gives the network's outputs in another runtime, for any batch size."""

from __future__ import annotations

import importlib.util
from pathlib import Path

import numpy as np
import pytest
import torch
from in_process_network import InProcessNetwork
from models_zoo import EXAMPLES
from torch import Tensor, nn

from p2pnet.data.labels import Names
from p2pnet.errors import SpecError, UsageError
from p2pnet.from_torch import onnx_file
from p2pnet.from_torch.models import spec_of, states_of
from p2pnet.from_torch.onnx_file import check_onnx, write_onnx
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.spec import load_spec


class Mixed(nn.Module):
    """A forward with its own weights, constants and functions."""

    def __init__(self) -> None:
        super().__init__()
        self.fc, self.first = nn.Linear(6, 6), nn.Parameter(torch.randn(1, 1, 6))
        self.lstm = nn.LSTM(6, 4, batch_first=True)

    def forward(self, x: Tensor) -> Tensor:
        x = torch.cat([self.first.expand(len(x), -1, -1), self.fc((x - 0.5) / 3)], dim=1)
        x = (x @ x.transpose(1, 2)).softmax(-1) @ x * torch.arange(6.0)
        return self.lstm(x)[0][:, -1]  # type: ignore[no-any-return]


def graph_of(model: nn.Module, shape: tuple[int, ...]) -> CompiledGraph:
    options = {"name": "n", "loss": "MSELoss", "optimizer": {"type": "SGD"}, "input_shape": shape}
    return load_spec(spec_of(model, **options))  # type: ignore[arg-type]


CASES = {
    name: (example.make, example.input_shape or (16,)) for name, example in EXAMPLES.items()
} | {"mixed": (Mixed, (3, 6))}


@pytest.mark.more
@pytest.mark.parametrize("name", CASES)
@pytest.mark.ci_cases("resnet", "transformer", "mixed")
def test_onnx_runtime_gives_the_same_outputs(name: str, tmp_path: Path) -> None:
    runtime = pytest.importorskip("onnxruntime")
    make, shape = CASES[name]
    model = make()
    graph = graph_of(model, tuple(shape))  # type: ignore[arg-type]
    in_process = InProcessNetwork(graph, states_of(model, graph))
    path = tmp_path / "model.onnx"
    write_onnx(path, graph, in_process.weights(), Names(("é", "b")))
    assert b".py" not in path.read_bytes()  # no stack trace, which would have local paths
    session = runtime.InferenceSession(str(path))
    assert [node.name for node in session.get_inputs()] == list(graph.inputs)
    assert session.get_modelmeta().custom_metadata_map["classes"] == '["é", "b"]'
    rng = np.random.default_rng(3)
    for samples in (1, 5):
        x = rng.standard_normal((samples, *graph.inputs["x"].shape)).astype(np.float32)
        if graph.inputs["x"].dtype == "int64":
            x = rng.integers(0, 17, x.shape)
        (found,) = session.run(None, {"x": x})
        np.testing.assert_allclose(found, in_process.infer(x).numpy(), atol=1e-5, rtol=1e-5)


def test_missing_packages_are_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(onnx_file, "find_spec", lambda name: None)
    with pytest.raises(
        UsageError, match=r"needs the packages onnx and onnxscript: run `.*pip install"
    ):
        check_onnx()


def test_remote_layers_cannot_be_exported() -> None:
    if importlib.util.find_spec("onnx") is None:
        pytest.skip("the package onnx is missing")
    spec = {
        "name": "n",
        "inputs": {"x": {"shape": [3]}},
        "nodes": [
            {"id": "expert", "type": "HivemindExpert", "config": {"uid": "ffn.0"}},
            {"id": "fc", "type": "Linear", "config": {"in_features": 3, "out_features": 2}},
        ],
        "loss": {"id": "loss", "type": "MSELoss"},
        "optimizer": {"type": "SGD"},
    }
    with pytest.raises(SpecError, match="expert is computed by another system"):
        check_onnx(load_spec(spec))
