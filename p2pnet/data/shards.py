"""Divides training data into parts that peers can keep, and puts it together again."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.data.labels import NAMELESS, Names
from p2pnet.errors import ForgedError, ResourceError, UsageError

Array = np.ndarray[Any, np.dtype[Any]]

NAMES_BYTES_MAX = 1 << 20
PART_BYTES = 4 << 20  # small enough to be sent anew, unless that makes more parts than allowed


def part_samples(x: Array, y: Array, parts_max: int, part_bytes_max: int) -> int:
    """How many samples each part has; raises UsageError if the data is too large."""
    sample_bytes = max(1, sum(_narrow(it)[:1].nbytes for it in (x, y)))
    samples = max(PART_BYTES // sample_bytes, -(-len(x) // parts_max), 1)
    if samples * sample_bytes > part_bytes_max:
        limit = parts_max * part_bytes_max >> 30
        raise UsageError(f"peers keep datasets of up to {limit} GiB: register it in pieces")
    return min(samples, len(x))


def encode_shards(x: Array, y: Array, samples: int, names: Names = NAMELESS) -> Iterator[bytes]:
    """The parts, in order: safetensors of x and y, with what their numbers stand for.

    Raises:
        UsageError: these are too many.
    """
    from safetensors.numpy import save

    x, y = _narrow(x), _narrow(y)
    # One entry: safetensors writes several in any order, and the same data must be the same bytes.
    about = None if names == NAMELESS else {"names": json.dumps(names._asdict())}
    if about and len(about["names"]) > NAMES_BYTES_MAX:
        raise UsageError(
            f"the labels are {len(names.classes)} different texts: is that the right column?"
        )
    for start in range(0, len(x), samples):
        part = {"x": x[start : start + samples], "y": y[start : start + samples]}
        yield save({name: np.ascontiguousarray(array) for name, array in part.items()}, about)


def _narrow(array: Array) -> Array:
    """Integers in one byte, where they fit: tokens and labels take an eighth of the space."""
    is_small = array.dtype.kind == "i" and len(array) and array.min() >= 0 and array.max() < 256
    return array.astype(np.uint8) if is_small else array


class AssembledDataset:
    """Samples and targets, on disk: as large as they may be, they need no memory.

    `names`: what their numbers stand for; known as soon as there is a part.

    Args:
        columns: dtype and shape of one sample, for `x` and `y`.
    """

    def __init__(self, samples: int, columns: Sequence[tuple[str, tuple[int, ...]]]) -> None:
        """Raises ResourceError if there is not enough space."""
        self.names = Names()
        self._arrays = []
        try:
            with tempfile.TemporaryDirectory(prefix="p2pnet-data-") as folder:
                for number, (dtype, shape) in enumerate(columns):  # files without names stay
                    path = Path(folder, str(number))
                    self._arrays.append(
                        np.memmap(path, np.dtype(dtype), "w+", shape=(samples, *shape))
                    )
        except (OSError, ValueError) as error:
            raise ResourceError(f"there is no space for the training data: {error}") from None

    @property
    def x(self) -> Array:
        """The samples."""
        return self._arrays[0]

    @property
    def y(self) -> Array:
        """The targets."""
        return self._arrays[1]

    def put(self, start: int, samples: int, part: bytes) -> None:
        """Takes the part that begins with a sample; raises ForgedError if it is none."""
        from safetensors import SafetensorError
        from safetensors.numpy import load

        try:
            found = load(part)
            for name, array in zip(("x", "y"), self._arrays, strict=True):
                if found[name].shape != (samples, *array.shape[1:]):
                    raise ValueError(f"{name} has the shape {found[name].shape}")
                array[start : start + samples] = found[name]
            self.names = _names_in(part)
        except (SafetensorError, KeyError, ValueError) as error:
            raise ForgedError(f"a part of the dataset is not as its owner said: {error}") from None


def _names_in(part: bytes) -> Names:
    """Raises ValueError for anything but names."""
    header = json.loads(part[8 : 8 + int.from_bytes(part[:8], "little")])
    about = json.loads(header.get("__metadata__", {}).get("names", "{}"))
    found: list[Any] = [
        about.get(key, []) if isinstance(about, dict) else None for key in Names._fields
    ]
    for names in found:
        if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
            raise ValueError("its labels have no names")
    return Names(*map(tuple, found))
