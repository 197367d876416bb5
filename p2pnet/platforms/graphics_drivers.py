"""What the system knows of graphics cards and their drivers."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

from p2pnet.platforms import system
from p2pnet.platforms.processes import output_of

AMD_COMPUTE = Path("/dev/kfd")  # through which ROCm reaches AMD's cards
AMD_BYTES_MIN = 4 << 30  # the graphics within most of AMD's processors have less
_WSL_TOOL = Path("/usr/lib/wsl/lib/nvidia-smi")  # not on the PATH of services and SSH logins
_PCI = Path("/sys/bus/pci/devices")
_NVIDIA, _AMD = "0x10de", "0x1002"  # PCI vendor ids
_DISPLAY_CLASS = "0x03"


def nvidia_smi(*arguments: str, timeout_s: float = 3.0) -> str:
    """The output of NVIDIA's tool; "" if it is missing, fails or takes too long."""
    is_elsewhere = shutil.which("nvidia-smi") is None and _WSL_TOOL.exists()
    return output_of([str(_WSL_TOOL) if is_elsewhere else "nvidia-smi", *arguments], timeout_s)


def has_nvidia_card_without_driver() -> bool:
    """Whether Linux has an NVIDIA card that neither NVIDIA's driver nor a virtual machine uses."""
    drivers = ((card / "driver").resolve().name for card in _cards_of(_NVIDIA))
    return any(driver not in ("nvidia", "vfio-pci") for driver in drivers)


def has_amd_card() -> bool:
    """Whether Linux can compute on an AMD card with memory of its own."""
    sizes = (system.read_kernel(card / "mem_info_vram_total") for card in _cards_of(_AMD))
    return AMD_COMPUTE.exists() and any(int(size or 0) >= AMD_BYTES_MIN for size in sizes)


def _cards_of(vendor: str) -> Iterator[Path]:
    for device in _PCI.glob("*"):
        is_display = system.read_kernel(device / "class").startswith(_DISPLAY_CLASS)
        if is_display and system.read_kernel(device / "vendor").strip() == vendor:
            yield device
