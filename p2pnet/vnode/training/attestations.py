"""Records digests of a host's inputs and outputs in each step (see `p2pnet.graph.attestations`)."""

from __future__ import annotations

import tempfile
import threading
import weakref
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import IO

import numpy as np

from p2pnet.graph.attestations import parse_name
from p2pnet.hops.tensors import Array, short_digest
from p2pnet.platforms.files import read_into

_BACKGROUND_BYTES_MIN = 64 << 10  # smaller tensors are hashed in the calling thread


@dataclass
class _Step:
    got: dict[str, Future[bytes] | bytes] = field(default_factory=dict)
    made: dict[str, Future[bytes] | bytes] = field(default_factory=dict)
    kept: dict[str, Array] = field(default_factory=dict)
    file: IO[bytes] | None = None
    written: dict[str, tuple[int, np.dtype[np.generic], tuple[int, ...]]] = field(
        default_factory=dict
    )  # offsets in the file, dtypes and shapes

    def write(self, name: str, array: Array) -> None:
        """Keeps a tensor in a temporary file."""
        if self.file is None:
            self.file = tempfile.TemporaryFile(prefix="p2pnet-step-")  # noqa: SIM115
            weakref.finalize(self, self.file.close)
        offset = self.file.tell()
        self.file.write(np.ascontiguousarray(array).data)
        self.file.flush()
        self.written[name] = offset, array.dtype, array.shape

    def read(self, name: str) -> Array | None:
        """Returns a kept tensor."""
        if self.file is None or name not in self.written:
            return self.kept.get(name)
        offset, dtype, shape = self.written[name]
        array = np.empty(shape, dtype)
        read_into(array.data, self.file.fileno(), offset)
        return array


class DigestRecorder:
    """The tensor digests of a host's steps that are not applied yet. Thread-safe.

    `repeats` is always that of the replica assignment under which a step was computed.

    Args:
        on_disk: keep tensors in a file, for steps of any size.

    Attributes:
        keeps: also keep the tensors, and attest those that do not leave the host as well.
    """

    def __init__(self, *, on_disk: bool = False) -> None:
        self.keeps = False
        self._on_disk = on_disk
        self._steps: dict[tuple[int, int], _Step] = {}
        self._writing = threading.Lock()
        self._pool = ThreadPoolExecutor(1, "digests")

    def got(self, repeats: int, step: int, name: str, array: Array) -> None:
        """Records a tensor received from another host or the feeder."""
        known = self._step(repeats, step)
        known.got[name] = self._digest(array)
        self._keep(known, name, array)

    def made(self, repeats: int, step: int, name: str, array: Array) -> None:
        """Records a tensor computed here. The caller must not modify it afterwards."""
        known = self._step(repeats, step)
        known.made[name] = self._digest(array)
        self._keep(known, name, array)

    def kept(self, repeats: int, step: int, name: str) -> Array | None:
        """Returns an attested tensor, if it is kept."""
        known = self._steps.get((repeats, step))
        return None if known is None else known.read(name)

    def of(self, repeats: int, step: int) -> tuple[dict[str, bytes], dict[str, bytes]]:
        """Returns the digests of received and of computed tensors, by name. Waits for hashing."""
        known = self._step(repeats, step)
        return _done(known.got), _done(known.made)

    def forget(self, step: int) -> None:
        """Drops all steps up to this one."""
        for at in [at for at in list(self._steps) if at[1] <= step]:
            self._steps.pop(at, None)

    def close(self) -> None:
        """Stops the hashing thread."""
        self._pool.shutdown(wait=False, cancel_futures=True)

    def _step(self, repeats: int, step: int) -> _Step:
        return self._steps.setdefault((repeats, step), _Step())

    def _keep(self, known: _Step, name: str, array: Array) -> None:
        # Sums are recorded by another thread, and their size does not depend on the batch.
        if self.keeps and self._on_disk and parse_name(name).micro_batch is not None:
            with self._writing:
                known.write(name, array)
        elif self.keeps:
            known.kept[name] = array

    def _digest(self, array: Array) -> Future[bytes] | bytes:
        if array.nbytes < _BACKGROUND_BYTES_MIN:
            return short_digest(array)
        return self._pool.submit(short_digest, array)


def _done(found: Mapping[str, Future[bytes] | bytes]) -> dict[str, bytes]:
    return {
        name: given if isinstance(given, bytes) else given.result()
        for name, given in sorted(found.items())
    }
