"""Keeps two layers' weights in memory: those in use, and the next ones, which a thread loads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, TypeVar, cast

T = TypeVar("T")


class LayerWindow:
    """A window that follows one pass up the layers and down again. Thread-safe.

    Any other order of use gives the same results, but waits for the disk. Its thread ends when the
    window is no longer referenced.
    """

    def __init__(self) -> None:
        self._loaders: dict[int, list[Callable[[], Any]]] = {}  # by layer
        self._held: dict[int, Future[list[Any]]] = {}
        self._current = -1
        self._lock = threading.Lock()
        self._reader = ThreadPoolExecutor(1, "p2pnet-weights")

    def add(self, layer: int, load: Callable[[], T]) -> Callable[[], T]:
        """Adds a matrix to a layer. The returned function waits for it, and raises like `load`."""
        loaders = self._loaders.setdefault(layer, [])
        index = len(loaders)
        loaders.append(load)
        return lambda: cast(T, self._matrices(layer)[index])

    def _matrices(self, layer: int) -> list[Any]:
        with self._lock:
            if layer != self._current:
                self._move_to(layer)
            loading = self._held[layer]
        if loading.exception() is not None:
            with self._lock:  # the next pass reads it again
                self._keep_only(())
                self._current = -1
        return loading.result()

    def _move_to(self, layer: int) -> None:
        step = -1 if layer == self._current - 1 else 1
        following = layer + step if layer + step in self._loaders else layer - step
        wanted = [each for each in (layer, following) if each in self._loaders]
        self._keep_only(wanted)
        for each in wanted:
            if each not in self._held:
                self._held[each] = self._reader.submit(_load_all, self._loaders[each])
        self._current = layer

    def _keep_only(self, layers: Sequence[int]) -> None:
        """Frees the other layers, before any new one takes their memory."""
        wait([self._held.pop(each) for each in list(self._held) if each not in layers])


def _load_all(loaders: Sequence[Callable[[], Any]]) -> list[Any]:
    return [load() for load in loaders]
