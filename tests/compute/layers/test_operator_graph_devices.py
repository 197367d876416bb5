"""An operator graph runs on a GPU only if that computes it like a CPU."""

from __future__ import annotations

import functools
from collections.abc import Sequence

import pytest
import torch
from component_cases import check_same
from other_device import DEVICE, apples_rules, other_device
from torch import Tensor, nn

from p2pnet.compute.components import InferenceComponent
from p2pnet.from_torch.models import spec_of
from p2pnet.graph.spec import load_spec

pytestmark = pytest.mark.more

RECURRENT = [nn.LSTM, nn.GRU, nn.RNN]


class LastState(nn.Module):
    def __init__(self, kind: type[nn.Module], dropout: float) -> None:
        super().__init__()
        self.layers = kind(4, 8, num_layers=2, dropout=dropout, batch_first=True)
        self.out = nn.Linear(8, 3)

    def forward(self, x: Tensor) -> Tensor:
        _, state = self.layers(x)
        hidden = state[0] if isinstance(state, tuple) else state
        scores: Tensor = self.out(hidden[-1])
        return scores


class Precise(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.out = nn.Linear(4, 3)

    def forward(self, x: Tensor) -> Tensor:
        scores: Tensor = self.out(x.double().square().mean(1).float())
        return scores


def graph_component(model: nn.Module) -> functools.partial[InferenceComponent]:
    """Creates the component of a model's first operator graph, given a `device`."""
    spec = spec_of(
        model, name="m", loss="CrossEntropyLoss", optimizer={"type": "SGD"}, input_shape=(5, 4)
    )
    node = next(each for each in load_spec(spec).nodes if each.type == "OperatorGraph")
    return functools.partial(InferenceComponent, node.id, node.type, node.config, seed=0)


@pytest.mark.parametrize("kind", RECURRENT)
@pytest.mark.parametrize(("dropout", "device"), [(0.2, "cpu"), (0.0, DEVICE)])
def test_recurrent_layers_with_dropout_stay_on_the_cpu(
    kind: type[nn.Module], dropout: float, device: str
) -> None:
    create = graph_component(LastState(kind, dropout))
    with other_device():
        assert create(device=DEVICE).device.type == device


def test_float64_stays_off_apples_gpus() -> None:
    create = graph_component(Precise())
    with other_device():
        assert create(device=DEVICE).device.type == DEVICE
        with apples_rules():
            assert create(device=DEVICE).device.type == "cpu"


@pytest.mark.parametrize("kind", RECURRENT)
def test_recurrent_layers_give_gradients_in_eval_mode(kind: type[nn.Module]) -> None:
    def gradient(device: str) -> Sequence[Tensor]:
        x = torch.arange(60.0).view(3, 5, 4).sin().requires_grad_()
        output = create(device=device).flow([x])
        return torch.autograd.grad(output, x, torch.ones_like(output))

    create = graph_component(LastState(kind, 0.0))
    check_same(gradient)
    assert torch.backends.cudnn.enabled
