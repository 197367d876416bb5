"""The timings of hops and steps that depend on each other. `TrainingMode` adds compute time."""

from p2pnet.base.progress import BYTES_PER_S_MIN

# A receiver whose queue is full waits for room, but tells the sender to retry before it times out.
ROOM_S = 3.0
HOP_TIMEOUT_S = ROOM_S + 2  # see `hop_timeout_s`
REPLY_S = 0.5  # reserved from a caller's timeout for replying that it expired

# The caller closes an idle stream first, so that it never sends on one that is being closed.
STREAM_IDLE_S = 120.0
SERVED_IDLE_S = 2.5 * STREAM_IDLE_S

# Whoever knows more about a stalled step acts first: a pausing host drops its VNodes, then the
# orchestrator misses the reports of some VNodes, and last the feeder misses the decision.
DROP_AFTER_S = 6.0
STEP_STALL_S = DROP_AFTER_S + 4
FEEDER_STALL_S = 2 * STEP_STALL_S
WORKING_EVERY_S = FEEDER_STALL_S / 4  # between the messages that keep the feeder waiting

# While hosts report work, a step or a snapshot may take this long plus a slow step; see
# `TimeoutScale`.
WORKING_S = 600.0

# A host answers a request for a snapshot before the orchestrator gives up. Both add a slow step. If
# the host is still computing, it is asked again.
SAVE_TIMEOUT_S = 20.0
STORE_TIMEOUT_S = SAVE_TIMEOUT_S + 10

TRAIN_TIMEOUT_S = 7 * 24 * 3600.0  # of a feeder's stream, at both ends


def hop_timeout_s(size_bytes: int, answer_s: float = HOP_TIMEOUT_S) -> float:
    """The timeout of a hop with such a payload, which only a trickling peer reaches.

    A sender cannot see its buffers drain. If nothing moves at all, the connection's keepalive ends
    the hop much sooner. `answer_s` is the time that the peer gets besides the transfer.
    """
    return answer_s + size_bytes / BYTES_PER_S_MIN
