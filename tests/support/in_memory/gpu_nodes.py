"""Gives the nodes of an in-memory swarm the stand-in for a GPU."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from types import SimpleNamespace
from typing import Any
from unittest import mock

import torch
from memory_swarm import Node
from other_device import DEVICE, other_device, use_card

from p2pnet.base.units import Device
from p2pnet.compute.backends import choice
from p2pnet.vnode.executor import ComputePool


@contextmanager
def stand_in_driver() -> Iterator[None]:
    """Gives the stand-in a module like `torch.cuda`, whose calls fail when the card does."""
    real = torch.get_device_module
    module = SimpleNamespace(empty_cache=use_card, get_device_name=lambda _: "a stand-in")

    def module_of(name: Any = None) -> Any:
        return module if str(name) == DEVICE else real(name)

    with mock.patch.object(torch, "get_device_module", module_of):
        yield


def fast_float16() -> AbstractContextManager[object]:
    """Meanwhile, inner loops on the stand-in compute in float16, as on NVIDIA's cards."""
    return mock.patch.object(choice, "has_fast_float16", lambda device: device == DEVICE)


def install_gpu(node: Node, *, is_auto: bool = True, **fields: Any) -> ComputePool:
    """Makes a node compute on the stand-in; `fields` are those of its `Device`."""

    async def submit(job: Any) -> Any:
        await asyncio.sleep(0)
        with other_device():
            return job.call()

    compute: Any = node.host.compute
    compute.device, compute.devices, compute._submit = DEVICE, (DEVICE,), submit
    compute.run, compute.warm = ComputePool.run.__get__(compute), ComputePool.warm.__get__(compute)
    limits = dict.fromkeys(("memory_bytes", "ram_bytes"), node.host._memory.limit_bytes)
    node.host.use_gpu(Device(DEVICE, **(limits | fields)), with_cpu=is_auto)
    return node.host.compute
