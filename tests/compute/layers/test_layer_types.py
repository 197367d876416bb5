"""The layers of language models match plain torch, on the CPU and on a mock GPU."""

from __future__ import annotations

from collections.abc import Callable

import pytest
import torch
import torch.nn.functional as F
from component_cases import (
    LANGUAGE_TYPES,
    check_matches_torch,
    check_param_shapes,
    check_same,
    inputs_for,
    make_component,
    run_step,
)
from torch import Tensor, nn

from p2pnet.compute.components import init_seed
from p2pnet.compute.layers.layer_types import LAYER_TYPES


class Rotary(nn.Module):
    """Llama's attention, as in transformers."""

    def __init__(self) -> None:
        super().__init__()
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = (
            nn.Linear(*sizes, bias=False) for sizes in ((6, 8), (6, 4), (6, 4), (8, 6))
        )

    def forward(self, x: Tensor) -> Tensor:
        angles = torch.arange(x.shape[1])[:, None] * 10_000.0 ** -(torch.arange(0, 4, 2) / 4)
        cos, sin = (turn(torch.cat([angles, angles], -1)) for turn in (torch.cos, torch.sin))

        def heads(rows: Tensor) -> Tensor:
            return rows.view(*x.shape[:2], -1, 4).transpose(1, 2)

        def turned(rows: Tensor) -> Tensor:
            return rows * cos + torch.cat([-rows[..., 2:], rows[..., :2]], -1) * sin

        query, key = turned(heads(self.q_proj(x))), turned(heads(self.k_proj(x)))
        value = heads(self.v_proj(x))
        found = F.scaled_dot_product_attention(query, key, value, is_causal=True, enable_gqa=True)
        return self.o_proj(found.transpose(1, 2).flatten(2))


class Recurrent(nn.Module):
    """The gated delta rule in its recurrent form, token by token."""

    def __init__(self) -> None:
        super().__init__()
        self.dt_bias, self.A_log = nn.Parameter(torch.ones(2)), nn.Parameter(torch.zeros(2))
        self.conv1d, self.norm = nn.Conv1d(14, 14, 2, groups=14, bias=False), nn.RMSNorm(4, 1e-6)
        self.qkv, self.z, self.b, self.a, self.out = (
            nn.Linear(*sizes, bias=False) for sizes in ((6, 14), (6, 8), (6, 2), (6, 2), (8, 6))
        )

    def forward(self, x: Tensor) -> Tensor:
        mixed = F.silu(self.conv1d(F.pad(self.qkv(x).transpose(1, 2), (1, 0)))).transpose(1, 2)
        share, speed = self.b(x).sigmoid(), F.softplus(self.a(x) + self.dt_bias)
        matrix, found = torch.zeros(len(x), 2, 3, 4), []
        for at in range(x.shape[1]):
            query, key = (
                part / ((part * part).sum(-1, keepdim=True) + 1e-6).sqrt()
                for part in mixed[:, at, :6].split(3, dim=-1)
            )
            value = mixed[:, at, 6:].view(-1, 2, 4)
            matrix = matrix * (-self.A_log.exp() * speed[:, at]).exp()[..., None, None]
            known = torch.einsum("nk,nhkv->nhv", key, matrix)
            added = share[:, at, :, None] * (value - known)
            matrix = matrix + torch.einsum("nk,nhv->nhkv", key, added)
            found.append(torch.einsum("nk,nhkv->nhv", query / 3**0.5, matrix))
        gate = F.silu(self.z(x).view(len(x), -1, 2, 4))
        return self.out((self.norm(torch.stack(found, 1)) * gate).flatten(2))


class Gated(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.gate_proj, self.up_proj, self.down_proj = (
            nn.Linear(*sizes, bias=False) for sizes in ((6, 5), (6, 5), (5, 6))
        )

    def forward(self, x: Tensor) -> Tensor:
        return self.down_proj(F.silu(self.gate_proj(x)) * self.up_proj(x))


class Chosen(nn.Linear):
    def forward(self, x: Tensor) -> Tensor:
        shares = super().forward(x).softmax(-1)
        best, numbers = shares.topk(2, -1)
        return torch.zeros_like(shares).scatter(-1, numbers, best / best.sum(-1, keepdim=True))


class Mixed(nn.ModuleDict):
    """MoE as in transformers: each expert computes the tokens routed to it."""

    def __init__(self) -> None:
        super().__init__({"1": Gated(), "2": Gated()})

    def forward(self, x: Tensor, shares: Tensor) -> Tensor:
        tokens = x.reshape(-1, 6)
        found = torch.zeros_like(tokens)
        for number in (1, 2):
            share = shares.reshape(-1, 3)[:, number, None]
            mine = torch.where(share != 0)[0]
            found = found.index_add(0, mine, self[str(number)](tokens[mine]) * share[mine])
        return found.reshape(x.shape)


MAKES: dict[str, Callable[[], Callable[..., Tensor]]] = {
    "RotaryAttention": Rotary,
    "GatedMLP": Gated,
    "Router": lambda: Chosen(6, 3, bias=False),
    "Experts": Mixed,
}


def test_catalogue_and_modules_agree() -> None:
    assert set(LAYER_TYPES) == LANGUAGE_TYPES
    for type in LANGUAGE_TYPES:
        check_param_shapes(type)


@pytest.mark.parametrize("type", sorted(MAKES))
def test_forward_and_backward_match_torch(type: str) -> None:
    check_matches_torch(type, MAKES[type])


@pytest.mark.parametrize("type", sorted(LANGUAGE_TYPES))
def test_other_device_matches_cpu(type: str) -> None:
    check_same(lambda device: run_step(make_component(type, device=device), inputs_for(type)))


def test_sliding_window_with_gqa_on_other_device() -> None:
    config = {"num_heads": 4, "num_kv_heads": 2, "window": 2}
    inputs = inputs_for("RotaryAttention", [(5, 6)])
    check_same(
        lambda device: run_step(make_component("RotaryAttention", device=device, **config), inputs)
    )


def test_chunkwise_delta_rule_matches_the_recurrent_form() -> None:
    component = make_component("GatedDeltaNet")
    torch.manual_seed(init_seed(0, "v"))
    plain, x = Recurrent(), torch.randn(2, 70, 6, requires_grad=True)
    expected = plain(x)
    gradient = torch.randn(expected.shape)
    expected.backward(gradient)
    output, _ = component.forward(0, [x.detach()], [True])
    assert torch.allclose(output, expected, atol=1e-6)
    (mine,), params = component.backward(0, [gradient])
    wanted = [x.grad, *(param.grad for param in plain.parameters())]
    for found, other in zip([mine, *params], wanted, strict=True):
        assert found is not None
        assert other is not None
        assert torch.allclose(found, other, rtol=1e-3, atol=1e-5)
