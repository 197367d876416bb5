"""The fused output layer and loss equals torch's, and never holds all logits."""

import pytest
import torch
import torch.nn.functional as F
from other_device import DEVICE, other_device
from torch import nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from p2pnet.compute.operations import head_loss as tested
from p2pnet.compute.operations.head_loss import head_loss


@pytest.mark.parametrize("trained", [0, 1, 17])
@pytest.mark.parametrize("cap", [0.0, 3.0])
@pytest.mark.parametrize("is_frozen", [False, True])
@pytest.mark.parametrize("is_tied", [False, True])
def test_loss_count_and_gradients_equal_torch(is_tied, is_frozen, cap, trained, monkeypatch):
    monkeypatch.setattr(tested, "_SLICE_VALUES", 300)
    monkeypatch.setattr(tested, "_CHUNK_VALUES", 500)
    torch.manual_seed(0)
    module = (nn.Embedding(101, 8) if is_tied else nn.Linear(8, 101)).requires_grad_(not is_frozen)
    hidden = torch.randn(1, 20, 8, requires_grad=True)
    logits = F.linear(hidden, module.weight, getattr(module, "bias", None))[0]
    logits = torch.tanh(logits / cap) * cap if cap else logits
    target = torch.where(torch.arange(20) % 3 > 0, torch.randint(101, (20,)), logits.argmax(1))
    target[: 20 - trained] = -100
    wanted = F.cross_entropy(logits, target, reduction="sum")
    loss, correct = head_loss(module, hidden, target[None], cap)[0]
    assert correct == (logits.argmax(1) == target).sum()
    tensors = [hidden, *([] if is_frozen else module.parameters())]
    torch.testing.assert_close(
        *((each, *torch.autograd.grad(each / 7, tensors)) for each in (loss, wanted))
    )
    with torch.no_grad():
        torch.testing.assert_close(head_loss(module, hidden, target[None], cap)[0, 0], wanted)


@pytest.mark.parametrize("is_frozen", [False, True])
def test_only_the_first_of_equal_logits_is_correct(is_frozen, monkeypatch):
    monkeypatch.setattr(tested, "_SLICE_VALUES", 40)  # four rows at a time
    module = nn.Linear(2, 10).requires_grad_(False)
    module.weight.zero_()
    module.bias.zero_()[[5, 6, 9]] = 1.0
    module.requires_grad_(not is_frozen)
    target = torch.tensor([[5, 5, 6, 6, 6, 9, 9, 9, 9, 0]])
    assert head_loss(module, torch.ones(1, 10, 2), target, 0.0)[0, 1] == 2


@pytest.mark.parametrize("is_frozen", [False, True])
def test_another_device_gives_the_same_results(is_frozen):
    def results(device):
        torch.manual_seed(0)
        module = nn.Linear(8, 101).requires_grad_(not is_frozen).to(device)
        hidden = torch.randn(1, 20, 8).to(device).requires_grad_()
        sums = head_loss(module, hidden, torch.arange(20)[None].to(device), 3.0)
        tensors = [hidden, *([] if is_frozen else module.parameters())]
        return [each.detach().cpu() for each in (sums, *torch.autograd.grad(sums[0, 0], tensors))]

    with other_device():
        found = results(DEVICE)
    torch.testing.assert_close(found, results("cpu"))


class Largest(TorchDispatchMode):
    values = 0

    def __torch_dispatch__(self, func, types, args=(), kwargs=None):
        found = func(*args, **(kwargs or {}))
        sizes = (leaf.numel() for leaf in tree_leaves(found) if isinstance(leaf, torch.Tensor))
        self.values = max(self.values, *sizes, 0)
        return found


@pytest.mark.parametrize(("is_frozen", "values_max"), [(True, 1 << 20), (False, 1 << 24)])
def test_memory_is_bounded_for_the_largest_vocabulary(is_frozen, values_max):
    module = nn.Linear(2, 262_144).requires_grad_(not is_frozen)
    hidden = torch.ones(1, 130, 2, requires_grad=True)
    with Largest() as largest:
        head_loss(module, hidden, torch.arange(130)[None], 0.0)[0, 0].backward()
    assert largest.values <= values_max


@pytest.mark.parametrize("target", [[[5]], [[-1]], [[0, 0]], [[0.0]]])
def test_wrong_targets_are_refused(target):
    with pytest.raises(ValueError, match="target"):
        head_loss(nn.Linear(2, 5), torch.ones(1, 1, 2), torch.tensor(target), 0.0)
