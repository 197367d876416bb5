"""Detects the resources that this machine can contribute: CPUs, memory, GPUs and their speed.

numpy and torch run in subprocesses (`p2pnet.node.measure_flops`, `p2pnet.vnode.gpu_probe`).
"""

from __future__ import annotations

import json
import logging
import math
import os
import platform
import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import psutil
import trio

from p2pnet.base.datadir import write_whole
from p2pnet.base.installation import torch_command
from p2pnet.base.units import AUTO_DEVICE, CPU, CUDA, GPU_ENVIRONMENT, MPS, Device, format_size
from p2pnet.errors import ResourceError, UsageError
from p2pnet.gossip.statements import ARCH_CHARS_MAX, DEVICE_CHARS_MAX, DEVICES_MAX, Capabilities
from p2pnet.node.cgroups import own_limits
from p2pnet.node.node_config import NodeConfig
from p2pnet.node.nvidia_cards import NVIDIA_PROC, visible_cards
from p2pnet.node.torch_check import why_cannot_compute
from p2pnet.platforms import graphics_drivers
from p2pnet.platforms.system import read_kernel, usable_cpus

CACHE_NAME = "capabilities.json"

log = logging.getLogger(__name__)


async def detect_resources(config: NodeConfig) -> tuple[Capabilities, Device]:
    """Returns the capabilities to advertise, and the GPU that this node uses, or else the CPU.

    With `--device auto`, a node advertises the speed of its faster device and the memory of its
    larger one. `p2pnet.vnode.hosting.device_choice` then chooses between them for each network.

    Raises:
        ResourceError: the GPU that was requested by name cannot be used.
        UsageError: there are more threads than CPUs, or the node must compute without torch.
    """
    if config.client:
        return Capabilities(), Device()
    if why := await trio.to_thread.run_sync(why_cannot_compute):
        if config.memory_bytes or config.device not in (AUTO_DEVICE, CPU):
            raise UsageError(why)
        config = replace(config, memory_bytes=0, device=CPU)
    found = await trio.to_thread.run_sync(
        lambda: local_capabilities(cpus=config.cpus, memory_bytes=config.memory_bytes)
    )
    if config.threads > max(1, math.floor(found.cpus)):
        raise UsageError(
            f"{config.threads} threads are more than the {found.cpus:g} contributed CPUs: "
            "choose fewer with --threads"
        )
    workers = max(1, offered_cores(found.cpus) // config.threads)
    ram_bytes, why = usable_memory(found.memory_bytes)
    memory_bytes, gflops = ram_bytes, 0.0  # a node without a GPU measures its speed once it runs
    device = await choose_device(config.device, found.devices)
    if device.name != CPU:
        device = replace(device, ram_bytes=ram_bytes)
        gpu_bytes = _contributed_gpu_bytes(device, config.memory_bytes)
        if config.device == AUTO_DEVICE:
            memory_bytes = max(ram_bytes, gpu_bytes)
            gflops = await measure_matmul_gflops(config.data_dir, threads=config.threads)
            gflops *= min(1.0, found.cpus / config.threads)
            device = replace(device, is_slow=_is_slower_than_cpu(device, gflops, workers))
        else:
            memory_bytes = gpu_bytes
            why = f"no more is free on {device.title}; `--device auto` would also use the CPU"
        if not device.is_slow:
            workers, gflops = 1, device.gflops
        elif gpu_bytes <= ram_bytes:
            log.info("this node computes on the CPU, which is faster than %s", device.title)
            device = Device()
    if config.memory_bytes is not None and memory_bytes < config.memory_bytes:
        log.warning("contributing only %s of memory: %s", format_size(memory_bytes), why)
    return replace(
        found,
        workers=workers,
        memory_bytes=memory_bytes,
        disk_bytes=await trio.to_thread.run_sync(usable_disk, config.data_dir, config.disk_bytes),
        matmul_gflops=gflops,
        device=device.title,
        threads=config.threads,
        credentials=config.credentials,
        name=config.name,
    ), device


def offered_cores(cpus: float | None) -> int:
    """The cores that a node computes on with this `--cpus`."""
    return max(1, math.floor(min(usable_cpus(), cpus or own_limits().cpus or math.inf)))


def free_memory_bytes() -> int:
    """The memory that this process can still get, also in a container."""
    available, in_group = psutil.virtual_memory().available, own_limits().free_bytes
    return int(available if in_group is None else min(available, in_group))


def local_capabilities(
    *, cpus: float | None = None, memory_bytes: int | None = None
) -> Capabilities:
    """Returns this machine's capabilities: by default all usable CPUs and half of the free memory.

    In a container, its limits apply. Blocks for up to 3 s if it has to run nvidia-smi.
    """
    group = own_limits()
    if memory_bytes is None:
        memory_bytes = free_memory_bytes() // 2
    return Capabilities(
        cpus=float(min(usable_cpus(), group.cpus or math.inf) if cpus is None else cpus),
        memory_bytes=memory_bytes,
        arch=platform.machine()[:ARCH_CHARS_MAX],
        devices=find_devices(),
        hosting=True,
    )


def usable_disk(data_dir: Path, quota_bytes: int) -> int:
    """Caps the quota for blobs at what they take now, plus the disk's free space."""
    blobs = data_dir / "blobs"
    try:
        free_bytes = shutil.disk_usage(blobs if blobs.exists() else data_dir).free
        return min(quota_bytes, free_bytes + sum(file.stat().st_size for file in blobs.glob("*")))
    except OSError:  # storing a blob will name the cause
        return quota_bytes


def usable_memory(memory_bytes: int) -> tuple[int, str]:
    """Caps `memory_bytes` at the machine's main memory, and returns the cap's reason."""
    total = psutil.virtual_memory().total
    limit = own_limits().memory_bytes or total
    where = "container" if limit < total else "machine"
    return min(memory_bytes, total, limit), f"this {where} has no more"


def find_devices(proc: Path = NVIDIA_PROC, *, timeout_s: float = 3.0) -> tuple[str, ...]:
    """Returns "cpu", then "cuda:0 NVIDIA ..." for each GPU that is found without torch."""
    if platform.machine() == "arm64":  # only macOS calls its processor that
        return CPU, f"{MPS} Apple GPU"
    devices = [f"cuda:{index} {name}" for index, name in enumerate(_card_names(proc, timeout_s))]
    printable = ["".join(c for c in d if c.isprintable())[:DEVICE_CHARS_MAX] for d in devices]
    return ("cpu", *printable[: DEVICES_MAX - 1])


async def measure_matmul_gflops(
    data_dir: Path, *, threads: int = 1, timeout_s: float = 20.0
) -> float:
    """Returns the fp32 GFLOP/s of `threads` threads, cached in the data dir.

    Measures in a subprocess. If that fails or times out, logs a warning and returns 0.0.
    """
    cache = data_dir / CACHE_NAME
    model = cpu_model() + (f", {threads} threads" if threads > 1 else "")
    if (known := _read_cache(cache, model)) is not None:
        return known
    names = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
    try:
        result = await _measure(timeout_s, dict.fromkeys(names, str(threads)), "node.measure_flops")
        gflops = _checked(result["gflops"])
        _write_cache(cache, model, gflops)
        return gflops
    except trio.TooSlowError:
        log.warning(
            "measuring this machine's speed took more than %g s: it is announced as 0", timeout_s
        )
    except (OSError, subprocess.SubprocessError, ValueError, KeyError, TypeError) as error:
        log.warning("this machine's speed could not be measured: %s", error)
    return 0.0


async def _measure(
    timeout_s: float, environment: Mapping[str, str], module: str, *args: str
) -> Any:
    """Runs a module of p2pnet and parses its output. Raises TooSlowError or subprocess errors."""
    with trio.fail_after(timeout_s):
        done = await trio.run_process(
            # -P: do not import from the current directory.
            [sys.executable, "-P", "-m", f"p2pnet.{module}", *args],
            capture_stdout=True,
            capture_stderr=True,
            env={**os.environ, **environment},
        )
    return json.loads(done.stdout)


def cpu_model() -> str:
    """The processor's name."""
    models = _values_of("model name", read_kernel(Path("/proc/cpuinfo")))
    return models[0] if models else platform.processor() or platform.machine()


def _has_rocm() -> bool:
    """Whether torch is the build for AMD's GPUs."""
    folders = getattr(find_spec("torch"), "submodule_search_locations", None) or ()
    return any(any(Path(folder).glob("lib/*torch_hip*")) for folder in folders)


def _card_names(proc: Path, timeout_s: float) -> list[str]:
    """Includes a card that torch cannot use yet, so that its owner is told why."""
    if _has_rocm() and graphics_drivers.AMD_COMPUTE.exists():
        return ["AMD GPU"]
    if cards := visible_cards(proc, timeout_s):
        return [card.name for card in cards]
    if _has_rocm() or graphics_drivers.has_amd_card():
        return ["AMD GPU"]
    return ["NVIDIA GPU"] if graphics_drivers.has_nvidia_card_without_driver() else []


def _values_of(key: str, text: str) -> list[str]:
    """Returns the values of the "key: value" lines that start with `key`."""
    return [line.partition(":")[2].strip() for line in text.splitlines() if line.startswith(key)]


def _checked(gflops: object) -> float:
    if not isinstance(gflops, float) or not math.isfinite(gflops) or gflops < 0:
        raise ValueError(f"{gflops!r} is not a speed")
    return gflops


def _read_cache(cache: Path, model: str) -> float | None:
    try:
        cached = json.loads(cache.read_text())
        return _checked(cached["matmul_gflops"]) if cached["cpu_model"] == model else None
    except (OSError, ValueError, KeyError, TypeError):
        return None  # missing, damaged or for another CPU: measure again


def _write_cache(cache: Path, model: str, gflops: float) -> None:
    cached = json.dumps({"cpu_model": model, "matmul_gflops": gflops}) + "\n"
    try:
        write_whole(cache, cached.encode())
    except ResourceError as error:  # the disk is full, or a newer p2pnet has written the file
        log.warning("%s; the next start measures this machine's speed again", error)


# Choosing the device

GPU_PROBE_TIMEOUT_S = 60.0  # loading torch from a cold disk, and starting the driver, are slow
GPU_BYTES_MIN = 512 << 20  # with less free memory, `auto` prefers the CPU


async def choose_device(
    wanted: str, found: Sequence[str], *, timeout_s: float = GPU_PROBE_TIMEOUT_S
) -> Device:
    """Resolves `wanted` (see `parse_device`) to a device of this machine.

    `auto` is the first GPU if it passes its self-test, else the CPU. torch is loaded only if
    `found` (from `find_devices`) has a GPU, or one is requested by name.

    Raises:
        ResourceError: the GPU that was requested by name cannot be used.
    """
    first = next((title.split()[0] for title in found if title != CPU), CPU)
    if (name := {AUTO_DEVICE: first, CUDA: f"{CUDA}:0"}.get(wanted, wanted)) == CPU:
        return Device()
    try:
        device = await _probe_gpu(name, timeout_s)
        if wanted == AUTO_DEVICE and device.memory_bytes < GPU_BYTES_MIN:
            raise ResourceError(f"only {format_size(device.memory_bytes)} is free on {name}")
        return device
    except ResourceError as error:
        if wanted != AUTO_DEVICE:
            raise ResourceError(f"--device {wanted}: {error}") from error
        log.warning("this node computes on the CPU: %s", error)
        return Device()


def _contributed_gpu_bytes(gpu: Device, wanted_bytes: int | None) -> int:
    """How much of a GPU's memory a node contributes with this `--memory`."""
    if gpu.shares_memory:
        return min(gpu.memory_bytes, gpu.ram_bytes)
    return gpu.memory_bytes if wanted_bytes is None else min(gpu.memory_bytes, wanted_bytes)


def _is_slower_than_cpu(gpu: Device, worker_gflops: float, workers: int) -> bool:
    """Whether all CPU workers together multiply matrices faster than a GPU."""
    if gpu.name == MPS:  # Apple's cores share their matrix unit, so more workers add little
        workers = 1
    return gpu.gflops < worker_gflops * workers


async def _probe_gpu(name: str, timeout_s: float) -> Device:
    try:
        result = await _measure(timeout_s, GPU_ENVIRONMENT, "vnode.gpu_probe", name)
        if "error" in result:
            why, advice = str(result["error"]), result.get("advice")
            if backend := result.get("backend"):
                advice = f"run `{torch_command(backend)}`"
            raise ResourceError(f"{why}; to use it, {advice}" if advice else why)
        return Device(
            name,
            str(result["title"]),
            int(result["memory_bytes"]),
            float(result["gflops"]),
            bool(result["shares_memory"]),
        )
    except trio.TooSlowError:
        raise ResourceError(f"checking {name} with torch took over {timeout_s:g} s") from None
    except subprocess.CalledProcessError as error:  # whose message has private paths
        raise ResourceError(f"checking {name} with torch failed: exit {error.returncode}") from None
    except (OSError, subprocess.SubprocessError, ValueError, KeyError, TypeError) as error:
        raise ResourceError(f"checking {name} with torch failed: {error}") from error
