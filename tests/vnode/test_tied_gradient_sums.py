"""The gradients of tied weights are summed in place, unless they share memory with others."""

import pytest
import torch

from p2pnet.compute.state import HeldGradients


@pytest.mark.parametrize("is_shared", [False, True])
def test_sum_has_the_bits_of_torchs_order(is_shared):
    parts = torch.randn(2, 3, 50, generator=torch.Generator().manual_seed(0))
    given = [[part.clone() for part in entries] for entries in parts]
    held = HeldGradients(entries=3, micro_batches=2)
    for micro_batch, entries in enumerate(given):
        for entry, gradient in reversed(list(enumerate(entries))):
            held.add(micro_batch, entry, [gradient], [gradient] if is_shared else [])
    each = parts[:, 2] + parts[:, 1] + parts[:, 0]
    assert torch.equal(held.total[0], each[0] + each[1])
    assert (held.total[0] is given[0][0]) != is_shared
    if is_shared:
        assert torch.equal(torch.stack([*map(torch.stack, given)]), parts)
