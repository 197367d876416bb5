"""Lists NVIDIA's cards without torch, numbered as CUDA numbers them.

`CUDA_VISIBLE_DEVICES` hides and renumbers CUDA's cards, but not those of the driver or nvidia-smi.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from p2pnet.platforms.graphics_drivers import nvidia_smi

NVIDIA_PROC = Path("/proc/driver/nvidia/gpus")
VISIBLE = "CUDA_VISIBLE_DEVICES"
_LISTED = re.compile(r"^GPU \d+: (.*) \(UUID: (.*)\)", re.MULTILINE)
_MODEL = re.compile(r"^Model:\s*(.*)", re.MULTILINE)
_UUID = re.compile(r"^GPU UUID:\s*(.*)", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class Card:
    """A card; `index` is nvidia-smi's."""

    index: int
    name: str
    uuid: str

    def capability(self) -> float:
        """Its compute capability, such as 8.6; 0 if the driver does not say."""
        found = re.match(r"\d+\.\d+", _query("compute_cap", "-i", str(self.index)))
        return float(found[0]) if found else 0.0


def all_cards(proc: Path = NVIDIA_PROC, timeout_s: float = 3.0) -> list[Card]:
    """The driver's cards, in the order of the PCI bus."""
    found = _by_proc(proc)
    if not found or any("?" in uuid for _, uuid in found):  # unknown until a card's first use
        found = _LISTED.findall(nvidia_smi("-L", timeout_s=timeout_s)) or found
    return [Card(index, name, uuid) for index, (name, uuid) in enumerate(found)]


def visible_cards(proc: Path = NVIDIA_PROC, timeout_s: float = 3.0) -> list[Card]:
    """The cards that torch calls cuda:0, cuda:1 and so on."""
    cards = all_cards(proc, timeout_s)
    if VISIBLE not in os.environ:
        return cards
    visible = []
    for entry in map(str.strip, os.environ[VISIBLE].split(",")):
        named = [card for card in cards if _names(entry, card)]
        if not named:  # CUDA ignores all entries from the first invalid one on
            break
        visible.append(named[0])
    return visible


def visible_card(index: int) -> Card | None:
    """The card that torch calls cuda:`index`, if the driver lists it."""
    cards = visible_cards()
    return cards[index] if index < len(cards) else None


def driver_version() -> int:
    """The major version of NVIDIA's driver, such as 580; 0 if none works."""
    found = re.match(r"(\d+)\.", _query("driver_version"))
    return int(found[1]) if found else 0


def _names(entry: str, card: Card) -> bool:
    """An entry is an index or the beginning of a UUID. Any card may have a MIG partition."""
    is_its_uuid = entry.startswith("GPU-") and card.uuid.startswith(entry)
    return entry == str(card.index) or is_its_uuid or entry.startswith("MIG-")


def _query(field: str, *options: str) -> str:
    return nvidia_smi(*options, f"--query-gpu={field}", "--format=csv,noheader")


def _by_proc(proc: Path) -> list[tuple[str, str]]:
    try:
        texts = [(gpu / "information").read_text() for gpu in sorted(proc.iterdir())]
    except OSError:
        return []
    return [("".join(_MODEL.findall(text)), "".join(_UUID.findall(text))) for text in texts]
