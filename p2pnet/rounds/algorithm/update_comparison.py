"""Compares two updates of the same inner loop, which machines that round differently have made.

An update passes if its Euclidean distance from the reference is within a tolerance. It is compared
as the outer step decodes it, so no choice of codes or block scales lets a cheater change it by more
than that. A distance that forgave the noise of quantization would also forgive a cheater who
chooses which values round up. So where that noise is too large, updates get 8 bits instead.

`benchmarks.float16_tolerance` measures honest distances, and what a cheater can change.
"""

from __future__ import annotations

import numpy as np

from p2pnet.compute.state import PARAM, decode_state, encode_state
from p2pnet.errors import MalformedError
from p2pnet.graph.attestations import is_coarse
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.rounds.algorithm.assignments import assignment_of
from p2pnet.rounds.algorithm.outer_step import States, new_buffers, parameter_changes
from p2pnet.rounds.algorithm.precision import allows_float16
from p2pnet.v1.pnode_pb2 import UpdateReport

# The largest relative distance between two pseudo-gradients of the same samples. Measured after 30
# and 300 steps of a transformer and an MLP: 0.0004 with other threads or instructions, 0.02 where
# float32 is multiplied in bfloat16, and at least 0.36 with other samples. After quantization these
# are 0.01, 0.1 and 0.38.
DISTANCE_MAX = 0.15
# Strangers may use all of it for manipulation, so it is only twice the largest distance that was
# found between CPUs.
COMMUNITY_DISTANCE_MAX = 0.05
# From `perturbed` weights, which is less than another machine changes.
STABLE_DISTANCE_MAX = COMMUNITY_DISTANCE_MAX / 2
_FLOAT32 = np.dtype("<f4")
_EXTRA_BITS = np.finfo(np.float32).nmant - np.finfo(np.float16).nmant


def is_near(
    graph: CompiledGraph,
    states: States,
    mine: bytes,
    theirs: bytes,
    tolerance: float = DISTANCE_MAX,
) -> bool:
    """Whether two updates of the same samples could differ by rounding alone."""
    from p2pnet.verification.comparison import is_within  # torch

    for decode in (parameter_changes, new_buffers):
        try:
            ours, others = (list(decode(graph, states, update)) for update in (mine, theirs))
        except MalformedError:
            return False
        if not is_within(ours, others, tolerance):
            return False
    return True


def stability_tolerance(report: UpdateReport) -> float:
    """How far `perturbed` weights may move a referee's replay in a stable job.

    In float16 any perturbation moves it about as far as another card's is.
    """
    if is_coarse(report.fingerprint) and allows_float16(assignment_of(report), report.steps):
        return COMMUNITY_DISTANCE_MAX
    return STABLE_DISTANCE_MAX


def perturbed(states: States, in_float16: bool = False) -> dict[str, bytes]:
    """Flips the last bit of all parameters, which stands for a machine that rounds differently.

    Args:
        in_float16: it is the last bit that float16 keeps.
    """
    bit = np.uint32(1 << _EXTRA_BITS if in_float16 else 1)
    found = {}
    for vnode, state in states.items():
        tensors, step = decode_state(state)
        for name, array in tensors.items():
            if name.startswith(PARAM) and array.dtype == _FLOAT32:
                tensors[name] = np.asarray(array.view("<u4") ^ bit).view(_FLOAT32)
        found[vnode] = encode_state(tensors, step)
    return found
