"""Says why torch cannot use a graphics card, and what fixes that. Needs no torch.

The builds' cards are from the support matrix in torch's RELEASE.md, and the drivers' versions from
the release notes of NVIDIA's CUDA Toolkit.
"""

from __future__ import annotations

import os
from dataclasses import dataclass

from p2pnet.base.units import CPU
from p2pnet.node import nvidia_cards
from p2pnet.node.nvidia_cards import VISIBLE
from p2pnet.platforms import graphics_drivers

ROCM_BUILD = "rocm7.2"
MAXWELL, TURING, BLACKWELL = 5.0, 7.5, 10.0  # compute capabilities of the GTX 900, RTX 20, RTX 50
DRIVER_OF_CUDA = {"12": 525, "13": 580}  # the oldest for each major version
UPDATE_DRIVER = "install NVIDIA's current driver, and restart the machine"
_RESTART = "restart the machine, which NVIDIA's driver may need after an update or a sleep"


@dataclass(frozen=True, slots=True)
class Diagnosis:
    """Why a card cannot be used.

    Attributes:
        backend: the build of torch that can use it, as in uv's `--torch-backend`.
        advice: what to do, if no build helps.
    """

    error: str
    backend: str = ""
    advice: str = ""


@dataclass(frozen=True, slots=True)
class TorchBuild:
    """The installed torch; `cuda` is the version of CUDA that it is built for, if any."""

    version: str
    cuda: str = ""
    is_rocm: bool = False


def fitting_build() -> str:
    """The build of torch for this machine's first card, or else for its CPU."""
    if driver := nvidia_cards.driver_version():
        return nvidia_build(driver, _capability(0)) or CPU
    return ROCM_BUILD if graphics_drivers.has_amd_card() else CPU


def nvidia_build(driver: int, capability: float) -> str:
    """The build that runs on this driver and card, or "". A `capability` of 0 is unknown."""
    if 0 < capability < MAXWELL or driver < DRIVER_OF_CUDA["12"]:
        return ""
    if driver >= DRIVER_OF_CUDA["13"] and not 0 < capability < TURING:
        return "cu130"
    return "cu128" if capability >= BLACKWELL else "cu126"


def why_no_cards(torch: TorchBuild, warning: str, index: int) -> Diagnosis:
    """Why torch finds no card, given what it has warned of while it looked for cuda:`index`."""
    if torch.is_rocm and graphics_drivers.AMD_COMPUTE.exists():
        return _why_no_amd_cards(torch)
    if nvidia_cards.all_cards() and not nvidia_cards.visible_cards():
        return Diagnosis(f"{VISIBLE} hides all cards", advice="unset that environment variable")
    driver = nvidia_cards.driver_version()
    if "too old" in warning or 0 < driver < DRIVER_OF_CUDA.get(torch.cuda.partition(".")[0], 0):
        which = f"NVIDIA's driver {driver}" if driver else "NVIDIA's driver"
        return _other_build(f"{which} is too old for this torch ({torch.version})", index)
    if driver and not torch.cuda:
        return _other_build(f"this torch ({torch.version}) is built without CUDA", index)
    if nvidia_cards.all_cards():
        cause = f" ({warning})" if warning else ""
        return Diagnosis(f"NVIDIA's driver does not respond{cause}", advice=_RESTART)
    if graphics_drivers.has_nvidia_card_without_driver():
        return Diagnosis("the NVIDIA card lacks NVIDIA's driver", advice=UPDATE_DRIVER)
    if graphics_drivers.has_amd_card():
        return Diagnosis(f"this torch ({torch.version}) is built without ROCm", ROCM_BUILD)
    return Diagnosis("no driver of NVIDIA or AMD reports a card")


def why_unusable(torch: TorchBuild, name: str, index: int, error: str) -> Diagnosis:
    """Why a card that torch has found fails with this error."""
    cause = f"{name} cannot be used: {error.partition('. ')[0]}"
    if "cuDNN version incompatibility" in error:
        return Diagnosis(cause, advice="remove the folder of the other cuDNN from LD_LIBRARY_PATH")
    lacks_code = "no kernel image" in error or "invalid device function" in error
    if torch.is_rocm and lacks_code:
        return Diagnosis(f"this torch ({torch.version}) does not support the AMD card {name}")
    is_too_old_for_cudnn = "devices with SM <" in error
    card = nvidia_cards.visible_card(index) if is_too_old_for_cudnn else None
    if card is not None and card.capability() >= TURING:
        return Diagnosis(
            f"this torch's cuDNN refuses to run while it sees an older card beside {name}",
            advice=f"set the environment variable {VISIBLE} to {card.uuid}, which makes it cuda:0",
        )
    if lacks_code or is_too_old_for_cudnn:
        return _other_build(f"this torch ({torch.version}) has no code for {name}", index)
    return Diagnosis(cause)


def _why_no_amd_cards(torch: TorchBuild) -> Diagnosis:
    if not os.access(graphics_drivers.AMD_COMPUTE, os.R_OK | os.W_OK):
        return Diagnosis(
            "this user may not compute on the AMD card",
            advice="run `sudo usermod -aG render $USER`, and log in again",
        )
    return Diagnosis(f"this torch ({torch.version}) finds no AMD card that it supports")


def _other_build(cause: str, index: int) -> Diagnosis:
    capability = _capability(index)
    if 0 < capability < MAXWELL:
        return Diagnosis("no build of torch supports a card that is older than the GTX 750")
    backend = nvidia_build(nvidia_cards.driver_version(), capability)
    return Diagnosis(cause, backend, "" if backend else UPDATE_DRIVER)


def _capability(index: int) -> float:
    card = nvidia_cards.visible_card(index)
    return 0.0 if card is None else card.capability()
