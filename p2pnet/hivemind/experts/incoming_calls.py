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
from p2pnet.graph.settings import DTYPE, DTYPE_BYTES, TensorSpec
from p2pnet.hivemind.experts.batching import QUEUED_BYTES_MAX
from p2pnet.hivemind.experts.uids import CallError, Expert

# hivemind.proto.runtime_pb2.CompressionType, without BLOCKWISE_8BIT: it needs a library that
# hivemind does not install.
COMPRESSIONS = {"NONE": 0, "MEANSTD_16BIT": 1, "FLOAT16": 2, "QUANTILE_8BIT": 3, "UNIFORM_8BIT": 4}
NONE, _MEANSTD, _FLOAT16, _QUANTILE, _UNIFORM = COMPRESSIONS.values()
_CODEBOOK_BYTES = 8  # its length field
_CODEBOOK_MAX = 256  # floats


class Message(Protocol):
    """hivemind's `runtime_pb2.Tensor`."""

    buffer: bytes
    size: Sequence[int]
    dtype: str
    compression: int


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
            raise self._invalid("has too many bytes for its shape")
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
            raise self._invalid(f"must be {wanted} per sample, not {found}")
        samples, limit = shape[0], self._expert.samples_max
        if not 1 <= samples <= limit:
            most, size = format_size(limit * slot.spec.size_bytes), slot.spec.size_bytes
            raise self._invalid(
                f"must have 1 to {limit} samples per call (at most {most}), not {samples} "
                f"({format_size(samples * size)})",
            )
        self._samples = self._samples or samples
        if samples != self._samples:
            raise self._invalid(f"has {samples} samples, but the others {self._samples}")
        if head.compression not in COMPRESSIONS.values():
            raise self._invalid(f"has an unsupported compression: use {', '.join(COMPRESSIONS)}")
        if head.compression != NONE and slot.spec.dtype != DTYPE:
            raise self._invalid(f"is {slot.spec.dtype}, which must not be compressed")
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
            raise self._invalid("has too few bytes for its shape")
        self._taken.append(packed)
        self._open = None

    def _invalid(self, what: str) -> CallError:
        """The refusal for a defect of the tensor that is being received."""
        of = self._slots[len(self._taken)].of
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


class AdmissionControl:
    """Admission control for streamed calls. One caller gets at most half of the capacity."""

    def __init__(self, bytes_max: int = QUEUED_BYTES_MAX, calls_max: int = CALLS_MAX) -> None:
        self.bytes_max = bytes_max
        self._calls_max = calls_max
        self.open: list[Reservation] = []

    def enter(self, caller: str) -> Reservation:
        """Admits one more call of a caller; raises CallError if too many are open."""
        theirs = sum(call.caller == caller for call in self.open)
        if len(self.open) >= self._calls_max or theirs >= self._calls_max // 2:
            raise CallError(
                f"this gateway is busy: {len(self.open)} large calls are open ({theirs} of them "
                f"yours), the limit is {self._calls_max} ({self._calls_max // 2} per caller). "
                "Try again in a moment"
            )
        self.open.append(Reservation(self, caller))
        return self.open[-1]

    def check(self) -> None:
        """Raises AssertionError if an invariant does not hold."""
        assert 0 <= sum(call.size_bytes for call in self.open) <= self.bytes_max
        assert len(self.open) <= self._calls_max


@dataclass(slots=True, eq=False)
class Reservation:
    """The memory that is reserved for one call."""

    control: AdmissionControl
    caller: str
    size_bytes: int = 0

    def hold(self, size_bytes: int) -> None:
        """Changes the reserved bytes. Raises CallError, without a change, if it exceeds a limit."""
        calls, bytes_max = self.control.open, self.control.bytes_max
        if size_bytes > bytes_max:
            raise CallError(
                f"this call needs {format_size(size_bytes)} with its answer, the limit is "
                f"{format_size(bytes_max)}: call with fewer samples"
            )
        if (more_bytes := size_bytes - self.size_bytes) > 0:
            total = sum(call.size_bytes for call in calls)
            theirs = sum(call.size_bytes for call in calls if call.caller == self.caller)
            # A caller's only call may exceed half of the capacity.
            half_bytes = max(bytes_max // 2, size_bytes)
            if total + more_bytes > bytes_max or theirs + more_bytes > half_bytes:
                raise CallError(
                    f"this gateway is busy: large calls use {format_size(total)} "
                    f"({format_size(theirs)} of them yours), the limit is {format_size(bytes_max)} "
                    f"({format_size(half_bytes)} per caller). Try again in a moment"
                )
        self.size_bytes = size_bytes

    def leave(self) -> None:
        """Releases the reservation. To be called exactly once."""
        self.control.open.remove(self)
