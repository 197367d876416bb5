"""Shares checkpoints between the parts, and deletes each once no part needs it."""

from __future__ import annotations

import math
import shutil
import sys
import threading
from collections.abc import Iterable, Mapping
from pathlib import Path

from benchmarks.gpu.shapes import CONFIGS, weight_shapes
from benchmarks.processes import Processes
from benchmarks.systems import ROOT

_WRITE_S = 180.0


class Checkpoints:
    """Checkpoints with random weights, written when they are first needed. Thread-safe.

    Args:
        needs: the shapes that each part will ask for, by the part's name.
        room_bytes: a checkpoint that would exceed it waits until others are deleted. So a part
            must not need two large ones.
    """

    def __init__(
        self, directory: Path, device: str, needs: Mapping[str, Iterable[str]], room_bytes: int
    ) -> None:
        self._directory, self._device, self._room_bytes = directory, device, room_bytes
        self._needs = {part: set(shapes) for part, shapes in needs.items()}
        self._writing = {shape: threading.Lock() for shape in CONFIGS}
        self._stored: set[str] = set()
        self._changed = threading.Condition()

    def get(self, shape: str, processes: Processes) -> Path:
        """Returns a checkpoint's directory. Raises `processes.Failed`."""
        path = self._directory / shape
        with self._changed:
            self._changed.wait_for(lambda: self._has_room(shape))
            self._stored.add(shape)
        with self._writing[shape]:
            if not (path / "config.json").exists():
                program = sys.executable, "-m", "benchmarks.gpu.random_checkpoint"
                writer = processes.start([*program, shape, str(path), self._device], ROOT)
                writer.last_line(_WRITE_S)
        return path

    def release(self, part: str) -> None:
        """Notes that a part needs no checkpoint any more."""
        with self._changed:
            self._needs[part] = set()
            for shape in self._stored.difference(*self._needs.values()):
                shutil.rmtree(self._directory / shape, ignore_errors=True)
                self._stored.remove(shape)
            self._changed.notify_all()

    def _has_room(self, shape: str) -> bool:
        shapes = self._stored | {shape}
        return len(shapes) == 1 or sum(map(_size_bytes, shapes)) <= self._room_bytes


def _size_bytes(shape: str) -> int:
    groups = weight_shapes(CONFIGS[shape])
    return 2 * sum(math.prod(sizes) for group in groups for sizes in group.values())
