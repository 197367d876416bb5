"""Rounding fingerprints: hashes of small fixed computations, which identify how a machine rounds.

The last bits of a floating-point sum depend on torch's version, the instruction set, the device and
the number of threads. Machines with equal fingerprints verify each other bit for bit, others within
a tolerance (`p2pnet.verification.comparison`).

The first half of a fingerprint covers optimizer steps and random numbers. These have no reductions
and are the same on nearly all machines, so replicas that apply the same gradients stay
bit-identical; a GPU leaves replicas' optimizer steps and all random numbers to the CPU. Measured:
equal with 1 and 2 threads, without oneDNN, and with MKL's and oneDNN's code for older processors;
different on processors without fused multiply-add. The last digit of that half is 1 on machines
that multiply float32 at reduced precision.

A device that is not deterministic has a random second half. So it equals no other machine's, and
its results are always compared within the tolerance.

Importing this module imports torch.
"""

from __future__ import annotations

import hashlib
import secrets

import torch
from torch import Tensor
from torch.nn import functional as F

from p2pnet.compute.devices import is_deterministic, model_of, seeded
from p2pnet.compute.optimizers import Optimizer
from p2pnet.graph.attestations import STEPS_CHARS

_SIZES = ((3, 5, 7), (33, 65, 17), (64, 256, 256), (1, 1024, 96))  # matrix sizes, some of them odd


_STEPS = 3
_COARSE = 2.0**-16


def fingerprint(device: str) -> str:
    """Returns the fingerprint of this machine and torch's current settings: 16 hex digits."""
    return _hash_steps(device) + f"{_is_low_precision(device):d}" + _hash_sums(device)


def _hash_steps(device: str) -> str:
    digest = hashlib.sha256()
    for kind, config in (("SGD", {"lr": 0.1, "momentum": 0.9}), ("AdamW", {"lr": 0.01})):
        weight = torch.nn.Parameter(_test_matrix(67, 33, "cpu"))
        optimizer = Optimizer(kind, config)
        for step in range(_STEPS):
            optimizer.step({"": weight}, [_test_matrix(67 + step, 33, "cpu")[step:].contiguous()])
        digest.update(weight.detach().numpy().tobytes())
    with seeded(0, torch.device(device)):
        digest.update(F.dropout(_test_matrix(67, 33, device)).cpu().numpy().tobytes())
    return digest.hexdigest()[: STEPS_CHARS - 1]


def _is_low_precision(device: str) -> bool:
    x, weight = _test_matrix(256, 64, device), _test_matrix(64, 64, device)
    exact = x.cpu().double() @ weight.cpu().double().T
    image = F.conv2d(x.T.reshape(1, 64, 16, 16), weight.view(64, 64, 1, 1))
    return any(
        float((found.cpu().double() - exact).norm() / exact.norm()) > _COARSE
        for found in (F.linear(x, weight), image.view(64, 256).T)
    )


def _hash_sums(device: str) -> str:
    if not is_deterministic(device):
        return secrets.token_hex(4)
    digest = hashlib.sha256()
    if device != "cpu":
        # How larger reductions are split depends on the GPU model and libraries; some run on the
        # CPU.
        libraries = torch.__version__, torch.backends.cudnn.version()  # type: ignore[no-untyped-call]
        digest.update(f"{model_of(device)} {libraries} {_hash_sums('cpu')}".encode())
    for rows, inner, columns in _SIZES:
        x, weight = _test_matrix(rows, inner, device), _test_matrix(columns, inner, device)
        weight.requires_grad_()
        y = F.linear(x, weight, weight[:, 0])
        z = F.layer_norm(F.gelu(y), (columns,)) + torch.tanh(y) + torch.softmax(y, -1)
        (gradient,) = torch.autograd.grad((z.exp() / (1 + y * y).sqrt()).mean(), weight)
        for tensor in (y, z, gradient):
            digest.update(tensor.detach().cpu().numpy().tobytes())
    image, kernel = _test_matrix(6, 14 * 14, device).view(2, 3, 14, 14), _test_matrix(8, 27, device)
    digest.update(F.conv2d(image, kernel.view(8, 3, 3, 3), padding=1).cpu().numpy().tobytes())
    return digest.hexdigest()[:8]


def _test_matrix(rows: int, columns: int, device: str) -> Tensor:
    """Returns a matrix of values between -1 and 1 that is the same on every machine."""
    whole = torch.arange(rows * columns, dtype=torch.int64) * 7919 % 10007
    return (whole.to(torch.float32) / 5003.5 - 1).view(rows, columns).to(device)
