"""Tells machines apart that round differently, by the results of fixed small computations.

The last bits of a sum depend on torch's version, the instruction set, the device, and the number of
threads. Machines with equal fingerprints check each other bit by bit, others within a tolerance
(DESIGN D14, `p2pnet.features.verification.comparison`).

The first half of a fingerprint is of optimizer steps and random numbers. They have no sums, and so
are the same on nearly all machines: copies of a VNode that apply the same gradients stay equal to
the bit. Measured: with 1 and 2 threads, without oneDNN, and with MKL's and oneDNN's code for older
processors; different on processors without fused multiply-add. Its last digit is 1 on machines that
multiply float32 with fewer digits.

Importing this module imports torch.
"""

from __future__ import annotations

import hashlib

import torch
from torch import Tensor
from torch.nn import functional as F

from p2pnet.graph.attestations import STEPS_CHARS
from p2pnet.vnode.training.optimizers import Optimizer

_SIZES = ((3, 5, 7), (33, 65, 17), (64, 256, 256), (1, 1024, 96))  # of matrices, some of odd sizes


_STEPS = 3
_COARSE = 2.0**-16


def fingerprint(device: str) -> str:
    """The fingerprint of this machine and torch, with their present settings: 16 hex digits."""
    return _of_steps(device) + f"{_is_coarse(device):d}" + _of_sums(device)


def _of_steps(device: str) -> str:
    digest = hashlib.sha256()
    for kind, config in (("SGD", {"lr": 0.1, "momentum": 0.9}), ("AdamW", {"lr": 0.01})):
        weight = torch.nn.Parameter(_numbers(67, 33, device))
        optimizer = Optimizer(kind, config)
        for step in range(_STEPS):
            optimizer.step({"": weight}, [_numbers(67 + step, 33, device)[step:].contiguous()])
        digest.update(weight.detach().cpu().numpy().tobytes())
    with torch.random.fork_rng(devices=[] if device == "cpu" else [device]):
        torch.manual_seed(0)
        digest.update(F.dropout(_numbers(67, 33, device)).cpu().numpy().tobytes())
    return digest.hexdigest()[: STEPS_CHARS - 1]


def _is_coarse(device: str) -> bool:
    x, weight = _numbers(256, 64, device), _numbers(64, 64, device)
    right = x.cpu().double() @ weight.cpu().double().T
    picture = F.conv2d(x.T.reshape(1, 64, 16, 16), weight.view(64, 64, 1, 1))
    return any(
        float((found.cpu().double() - right).norm() / right.norm()) > _COARSE
        for found in (F.linear(x, weight), picture.view(64, 256).T)
    )


def _of_sums(device: str) -> str:
    digest = hashlib.sha256()
    if device != "cpu":
        # Larger sums are divided by the GPU's model and libraries, and some run on the CPU.
        libraries = torch.version.cuda, torch.backends.cudnn.version()  # type: ignore[no-untyped-call]
        digest.update(
            f"{torch.cuda.get_device_name(device)} {libraries} {_of_sums('cpu')}".encode()
        )
    for rows, inner, columns in _SIZES:
        x, weight = _numbers(rows, inner, device), _numbers(columns, inner, device)
        weight.requires_grad_()
        y = F.linear(x, weight, weight[:, 0])
        z = F.layer_norm(F.gelu(y), (columns,)) + torch.tanh(y) + torch.softmax(y, -1)
        (gradient,) = torch.autograd.grad((z.exp() / (1 + y * y).sqrt()).mean(), weight)
        for tensor in (y, z, gradient):
            digest.update(tensor.detach().cpu().numpy().tobytes())
    picture, kernel = _numbers(6, 14 * 14, device).view(2, 3, 14, 14), _numbers(8, 27, device)
    digest.update(F.conv2d(picture, kernel.view(8, 3, 3, 3), padding=1).cpu().numpy().tobytes())
    return digest.hexdigest()[:8]


def _numbers(rows: int, columns: int, device: str) -> Tensor:
    """The same numbers everywhere, between -1 and 1."""
    whole = torch.arange(rows * columns, dtype=torch.int64) * 7919 % 10007
    return (whole.to(torch.float32) / 5003.5 - 1).view(rows, columns).to(device)
