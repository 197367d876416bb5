"""The format of a host's attestation: what it states about its part of a step, for verification.

Tensors have the same names on all replicas, regardless of which one computes them:

    3/fc1           the output of fc1 for micro-batch 3, a network input, or the target
    3/fc2/0         the gradient that fc2 returns for its first input
    fc1+0+2-4       part 0 of fc1's gradients, summed over shards 2 and 3
    fc1|            the squared norms of fc1's gradients
    2%              loss, correct predictions and samples of shard 2

For the last two an attestation has the values themselves; for the others, digests.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from p2pnet.errors import MalformedError
from p2pnet.graph.data_parallel import Span

SHORT_DIGEST_BYTES = 16  # a truncated SHA-256
# the part of a fingerprint that covers optimizer steps (`p2pnet.vnode.fingerprint`)
STEPS_CHARS = 8
PACKS_MAX = 256  # in a verified step, so that an attestation fits into one message
_ID = r"(@?[A-Za-z0-9_.-]{1,64})"
_NUMBER = r"(\d{1,4})"
_NAME = re.compile(
    rf"{_NUMBER}/{_ID}(?:/{_NUMBER})?|{_ID}\+\d+\+{_NUMBER}-{_NUMBER}|{_ID}\||{_NUMBER}%", re.ASCII
)
_RESULT = struct.Struct("<dQQ")


def output_name(micro_batch: int, ref: str) -> str:
    """The name of a node's output, a network input or the target."""
    return f"{micro_batch}/{ref}"


def gradient_name(micro_batch: int, node: str, slot: int) -> str:
    """The name of the gradient that a node returns for an input."""
    return f"{micro_batch}/{node}/{slot}"


def sum_name(vnode: str, part: int, span: Span) -> str:
    """The name of one part of a VNode's gradients, summed over a range of shards."""
    return f"{vnode}+{part}+{span[0]}-{span[1]}"


def norms_name(vnode: str) -> str:
    """The name of the squared norms of a VNode's gradients."""
    return f"{vnode}|"


def result_name(shard: int) -> str:
    """The name of a shard's loss."""
    return f"{shard}%"


def may_compare(fingerprints: Iterable[str]) -> bool:
    """Whether machines apply optimizer steps bit-identically, even if their sums differ."""
    return len({fingerprint[:STEPS_CHARS] for fingerprint in fingerprints}) == 1


def is_coarse(fingerprint: str) -> bool:
    """Whether a machine multiplies float32 matrices at reduced precision."""
    return fingerprint[STEPS_CHARS - 1 : STEPS_CHARS] == "1"


def as_coarse(fingerprint: str) -> str:
    """The same fingerprint, of a machine that `is_coarse`."""
    return f"{fingerprint[: STEPS_CHARS - 1]}1{fingerprint[STEPS_CHARS:]}"


@dataclass(frozen=True, slots=True)
class Named:
    """A parsed tensor name. `node` is "" for the loss of a shard."""

    node: str
    micro_batch: int | None = None
    slot: int | None = None
    shards: Span | None = None


def parse_name(name: str) -> Named:
    """Parses a tensor name; raises MalformedError."""
    if (found := _NAME.fullmatch(name)) is None:
        raise MalformedError(f"{name[:80]!r} names no tensor of a step")
    batch, ref, slot, vnode, first, end, rest, shard = found.groups()
    if ref:
        return Named(ref, int(batch), None if slot is None else int(slot))
    if vnode:
        return Named(vnode, shards=(int(first), int(end)))
    return Named(rest) if rest else Named("", shards=(int(shard), int(shard) + 1))


def pack_result(loss: float, correct: int, samples: int) -> bytes:
    """Encodes a shard's loss for an attestation."""
    return _RESULT.pack(loss, correct, samples)


def unpack_result(data: bytes) -> tuple[float, int, int]:
    """Decodes a shard's loss, correct predictions and samples; raises MalformedError."""
    if len(data) != _RESULT.size:
        raise MalformedError("a host stated no valid loss")
    loss, correct, samples = _RESULT.unpack(data)
    return loss, correct, samples


def pack_norms(squares: Sequence[float]) -> bytes:
    """Encodes squared gradient norms for an attestation."""
    return struct.pack(f"<{len(squares)}d", *squares)


def unpack_norms(data: bytes) -> tuple[float, ...]:
    """Decodes squared gradient norms; raises MalformedError."""
    if len(data) % 8:
        raise MalformedError("a host stated no valid norms")
    return struct.unpack(f"<{len(data) // 8}d", data)
