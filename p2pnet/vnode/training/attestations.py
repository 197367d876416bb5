"""Takes note of what a host got and made in each step (see `p2pnet.graph.attestations`)."""

from __future__ import annotations

from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field

from p2pnet.hops.tensors import Array, short_digest

_BACKGROUND_BYTES_MIN = 64 << 10  # smaller tensors are digested where they are


@dataclass(slots=True)
class _Step:
    got: dict[str, Future[bytes] | bytes] = field(default_factory=dict)
    made: dict[str, Future[bytes] | bytes] = field(default_factory=dict)
    kept: dict[str, Array] = field(default_factory=dict)


class DigestRecorder:
    """Digests of a host's steps that are not applied yet. May be used from several threads.

    `repeats` is that of the lineup in which it was so.

    Attributes:
        keeps: the tensors are kept, too, and all are stated, also those that do not leave the host.
    """

    def __init__(self) -> None:
        self.keeps = False
        self._steps: dict[tuple[int, int], _Step] = {}
        self._pool = ThreadPoolExecutor(1, "digests")

    def got(self, repeats: int, step: int, name: str, array: Array) -> None:
        """A tensor came from another host, or from the feeder."""
        known = self._step(repeats, step)
        known.got[name] = self._digest(array)
        if self.keeps:
            known.kept[name] = array

    def made(self, repeats: int, step: int, name: str, array: Array) -> None:
        """This host has computed a tensor, which must not change any more."""
        known = self._step(repeats, step)
        known.made[name] = self._digest(array)
        if self.keeps:
            known.kept[name] = array

    def kept(self, repeats: int, step: int, name: str) -> Array | None:
        """A tensor that was stated, if it is kept."""
        known = self._steps.get((repeats, step))
        return None if known is None else known.kept.get(name)

    def of(self, repeats: int, step: int) -> tuple[dict[str, bytes], dict[str, bytes]]:
        """What was got and made, by name. Waits until all is digested."""
        known = self._step(repeats, step)
        return _done(known.got), _done(known.made)

    def forget(self, step: int) -> None:
        """Drops all steps up to this one."""
        for at in [at for at in list(self._steps) if at[1] <= step]:
            self._steps.pop(at, None)

    def close(self) -> None:
        """Ends the thread."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _step(self, repeats: int, step: int) -> _Step:
        return self._steps.setdefault((repeats, step), _Step())

    def _digest(self, array: Array) -> Future[bytes] | bytes:
        if array.nbytes < _BACKGROUND_BYTES_MIN:
            return short_digest(array)
        return self._pool.submit(short_digest, array)


def _done(found: Mapping[str, Future[bytes] | bytes]) -> dict[str, bytes]:
    return {
        name: given if isinstance(given, bytes) else given.result()
        for name, given in sorted(found.items())
    }
