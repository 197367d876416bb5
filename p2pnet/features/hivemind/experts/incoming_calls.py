"""Validation and admission control for incoming expert calls. Sans-I/O.

A tensor arrives in one message or several: the first has its shape and dtype, the others only more
bytes (hivemind.utils.streaming). Shape and dtype are validated before any bytes are buffered, and
they bound the size of the buffer.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from p2pnet.base.units import format_size
from p2pnet.features.hivemind.experts.batching import BYTES_MAX
from p2pnet.features.hivemind.experts.uids import CallError, Expert
from p2pnet.graph.draft import DTYPE, DTYPE_BYTES, TensorSpec

# hivemind.proto.runtime_pb2.CompressionType, without BLOCKWISE_8BIT: it needs a library that
# hivemind does not install.
COMPRESSIONS = {"NONE": 0, "MEANSTD_16BIT": 1, "FLOAT16": 2, "QUANTILE_8BIT": 3, "UNIFORM_8BIT": 4}
NONE, _MEANSTD, _FLOAT16, _QUANTILE, _UNIFORM = COMPRESSIONS.values()
_CODEBOOK_BYTES = 8  # its length field
_CODEBOOK_MAX = 256  # floats


class Message(Protocol):
    """hivemind's `runtime_pb2.Tensor`."""

    @property
    def buffer(self) -> bytes: ...

    @property
    def size(self) -> Sequence[int]: ...

    @property
    def dtype(self) -> str: ...

    @property
    def compression(self) -> int: ...


@dataclass(frozen=True, slots=True)
class Packed:
    """A validated tensor, still encoded."""

    shape: tuple[int, ...]
    dtype: str
    compression: int
    payload: bytearray


class TensorAssembler:
    """Reassembles and validates the tensors of one call. Raises only CallError."""

    def __init__(self, expert: Expert, *, backward: bool) -> None:
        self._expert = expert
        self._slots = expert.slots(backward)
        self._samples = 0
        self._taken: list[Packed] = []
        self._open: Packed | None = None
        self._open_bytes = 0  # still to come
        slots = (*self._slots, *expert.answers(backward))
        self._sample_bytes = sum(slot.spec.size_bytes for slot in slots)

    @property
    def size_bytes(self) -> int:
        """Decoded size of the call's and the answer's tensors; 0 before the first tensor."""
        return self._samples * self._sample_bytes

    @property
    def room_bytes(self) -> int:
        """An upper bound on the bytes still to come."""
        begun = len(self._taken) + (self._open is not None)
        samples = self._samples or self._expert.samples_max
        later = (_payload_bytes_max(slot.spec, samples) for slot in self._slots[begun:])
        return self._open_bytes + sum(later)

    def add(self, message: Message) -> None:
        """Adds a complete tensor, the start of one, or more bytes of the last one."""
        if message.dtype or self._open is None:
            self._close()
            self._open = self._begin_tensor(message)
        part = message.buffer
        self._open_bytes -= len(part)
        if self._open_bytes < 0:
            raise self._invalid(
                self._slots[len(self._taken)].of, "has too many bytes for its shape"
            )
        self._open.payload.extend(part)

    def done(self) -> list[Packed]:
        """All tensors, in the order of the expert's slots."""
        self._close()
        if len(self._taken) != len(self._slots):
            raise self._wrong_count(str(len(self._taken)))
        return self._taken

    def _begin_tensor(self, head: Message) -> Packed:
        """Checks the header of a tensor; returns the tensor, still without bytes."""
        index = len(self._taken)
        if index == len(self._slots):
            raise self._wrong_count("more")
        slot = self._slots[index]
        given, shape = head.dtype or "nothing", tuple(head.size)
        if given != slot.spec.dtype or shape[1:] != slot.spec.shape or not shape:
            wanted = _describe(slot.spec.dtype, slot.spec.shape)
            found = _describe(given, shape[1:]) if shape else f"a single {given}"
            raise self._invalid(slot.of, f"must be {wanted} per sample, not {found}")
        samples, limit = shape[0], self._expert.samples_max
        if not 1 <= samples <= limit:
            most, size = format_size(limit * slot.spec.size_bytes), slot.spec.size_bytes
            raise self._invalid(
                slot.of,
                f"must have 1 to {limit} samples per call (at most {most}), not {samples} "
                f"({format_size(samples * size)})",
            )
        self._samples = self._samples or samples
        if samples != self._samples:
            raise self._invalid(slot.of, f"has {samples} samples, but the others {self._samples}")
        if head.compression not in COMPRESSIONS.values():
            raise self._invalid(
                slot.of, f"has an unsupported compression: use {', '.join(COMPRESSIONS)}"
            )
        if head.compression != NONE and slot.spec.dtype != DTYPE:
            raise self._invalid(slot.of, f"is {slot.spec.dtype}, which must not be compressed")
        self._open_bytes = _payload_bytes(head.compression, slot.spec, samples)
        return Packed(shape, given, head.compression, bytearray())

    def _close(self) -> None:
        packed = self._open
        if packed is None:
            return
        if packed.compression in (_QUANTILE, _UNIFORM):
            # The codebook may be shorter than its maximum.
            floats = int.from_bytes(packed.payload[:_CODEBOOK_BYTES], "little")
            self._open_bytes -= 4 * (_CODEBOOK_MAX - floats)
        if self._open_bytes:
            of = self._slots[len(self._taken)].of
            raise self._invalid(of, "has too few bytes for its shape")
        self._taken.append(packed)
        self._open = None

    def _invalid(self, of: str, what: str) -> CallError:
        return CallError(f"expert {self._expert.uid} refuses the call: {of} {what}")

    def _wrong_count(self, given: str) -> CallError:
        wanted = ", ".join(slot.of for slot in self._slots)
        return CallError(
            f"expert {self._expert.uid} takes {len(self._slots)} tensors ({wanted}), not {given}"
        )


def _describe(dtype: str, shape: Sequence[int]) -> str:
    return f"{dtype}{list(shape)}"


def _payload_bytes(compression: int, spec: TensorSpec, samples: int) -> int:
    """Encoded size of a tensor; with a codebook, the maximum."""
    count = samples * math.prod(spec.shape)
    if compression == NONE:
        return count * DTYPE_BYTES[spec.dtype]
    if compression == _FLOAT16:
        return 2 * count
    if compression == _MEANSTD:  # plus mean and standard deviation of each row
        return 2 * count + 8 * (count // (spec.shape[-1] if spec.shape else samples))
    return count + _CODEBOOK_BYTES + 4 * _CODEBOOK_MAX


def _payload_bytes_max(spec: TensorSpec, samples: int) -> int:
    compressions = COMPRESSIONS.values() if spec.dtype == DTYPE else (NONE,)
    return max(_payload_bytes(compression, spec, samples) for compression in compressions)


# Memory limits for streamed calls: in total and per caller. A call counts from its beginning, and
# its bytes before they are read.

CALLS_MAX = 256  # open at a time


@dataclass(slots=True)
class _Usage:
    calls: int = 0
    size_bytes: int = 0


class AdmissionControl:
    """Admission control for streamed calls. One caller gets at most half of the capacity."""

    def __init__(self, bytes_max: int = BYTES_MAX, calls_max: int = CALLS_MAX) -> None:
        self.bytes_max = bytes_max
        self._calls_max = calls_max
        self.total = _Usage()
        self.by_caller: dict[str, _Usage] = {}  # by caller, only those with open calls

    def enter(self, caller: str) -> Reservation:
        """Admits one more call of a caller; raises CallError if too many are open."""
        theirs = self.by_caller.get(caller) or _Usage()
        if self.total.calls >= self._calls_max or theirs.calls >= self._calls_max // 2:
            raise CallError(
                f"this gateway is busy: {self.total.calls} large calls are open ({theirs.calls} of "
                f"them yours), the limit is {self._calls_max} ({self._calls_max // 2} per caller). "
                "Try again in a moment"
            )
        self.by_caller[caller] = theirs
        theirs.calls += 1
        self.total.calls += 1
        return Reservation(self, caller)

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert self.total.calls == sum(taken.calls for taken in self.by_caller.values())
        assert self.total.size_bytes == sum(taken.size_bytes for taken in self.by_caller.values())
        assert 0 <= self.total.size_bytes <= self.bytes_max
        assert 0 <= self.total.calls <= self._calls_max
        assert all(taken.calls > 0 for taken in self.by_caller.values())


class Reservation:
    """The memory that is reserved for one call."""

    def __init__(self, control: AdmissionControl, caller: str) -> None:
        self._control = control
        self._caller = caller
        self._size_bytes = 0

    def hold(self, size_bytes: int) -> None:
        """Changes the reserved bytes. Raises CallError, without a change, if it exceeds a limit."""
        control, more_bytes = self._control, size_bytes - self._size_bytes
        theirs = control.by_caller[self._caller]
        if size_bytes > control.bytes_max:
            raise CallError(
                f"this call needs {format_size(size_bytes)} with its answer, the limit is "
                f"{format_size(control.bytes_max)}: call with fewer samples"
            )
        # A caller's only call may exceed half of the capacity.
        half_bytes = max(control.bytes_max // 2, size_bytes)
        full = control.total.size_bytes + more_bytes > control.bytes_max
        if more_bytes > 0 and (full or theirs.size_bytes + more_bytes > half_bytes):
            raise CallError(
                f"this gateway is busy: large calls use {format_size(control.total.size_bytes)} "
                f"({format_size(theirs.size_bytes)} of them yours), the limit is "
                f"{format_size(control.bytes_max)} ({format_size(half_bytes)} per caller). "
                "Try again in a moment"
            )
        theirs.size_bytes += more_bytes
        control.total.size_bytes += more_bytes
        self._size_bytes = size_bytes

    def leave(self) -> None:
        """Releases the reservation. To be called exactly once."""
        self.hold(0)
        theirs = self._control.by_caller[self._caller]
        theirs.calls -= 1
        self._control.total.calls -= 1
        if not theirs.calls:
            del self._control.by_caller[self._caller]
