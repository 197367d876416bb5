"""A machine's graphics cards, as p2pnet sees them without torch: nvidia-smi, and the PCI bus."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

import pytest

from p2pnet.node import nvidia_cards
from p2pnet.platforms import graphics_drivers


@dataclass
class GraphicsMachine:
    """It has no cards until a method adds them. All its files are in `folder`."""

    folder: Path
    monkeypatch: pytest.MonkeyPatch

    def __post_init__(self) -> None:
        patch = self.monkeypatch
        patch.setenv("PATH", str(self.folder / "bin"))
        patch.delenv(nvidia_cards.VISIBLE, raising=False)
        patch.setattr(nvidia_cards, "_by_proc", lambda proc: [])
        patch.setattr(graphics_drivers, "_WSL_TOOL", self.folder / "wsl" / "nvidia-smi")
        patch.setattr(graphics_drivers, "_PCI", self.folder / "pci")
        patch.setattr(graphics_drivers, "AMD_COMPUTE", self.folder / "kfd")

    def nvidia(self, driver: int, *capabilities: float, busy: int = -1, at: str = "bin") -> None:
        """Adds cards that nvidia-smi reports; a game runs on the one with the index `busy`."""
        listed = "".join(
            f"GPU {index}: NVIDIA {index} (UUID: GPU-{index}abc-def)\n"
            for index in range(len(capabilities))
        )
        answers = {
            "-L": listed,
            "--query-gpu=driver_version*": f"{driver}.54.03",
            f"pmon?-i?{busy}?*": f"{busy} {os.getppid()} G 95 -",
        }
        for index, capability in enumerate(capabilities):
            answers[f"-i?{index}?--query-gpu=compute_cap*"] = str(capability)
        cases = "".join(f"{asked}) echo '{answer}';;\n" for asked, answer in answers.items())
        tool = self.folder / at / "nvidia-smi"
        tool.parent.mkdir(exist_ok=True)
        tool.write_text(f'#!/bin/sh\ncase "$*" in\n{cases}esac\n')
        tool.chmod(0o755)

    def nvidia_on_the_bus(self, driver: str) -> None:
        card = self._on_the_bus("0x10de")
        if driver:
            (card / "driver").symlink_to(self.folder / driver)

    def amd(self, size_bytes: int) -> None:
        (self._on_the_bus("0x1002") / "mem_info_vram_total").write_text(f"{size_bytes}\n")
        (self.folder / "kfd").touch()

    def _on_the_bus(self, vendor: str) -> Path:
        card = self.folder / "pci" / vendor
        card.mkdir(parents=True)
        (card / "vendor").write_text(f"{vendor}\n")
        (card / "class").write_text("0x030000\n")
        return card
