"""The timings of a node that leaves or pauses. Each waits for the one before it."""

LEAVE_TIMEOUT_S = 14.0  # an orchestrator moves a network's VNodes off the host
TELL_TIMEOUT_S = LEAVE_TIMEOUT_S + 1  # the host's request for that
DRAIN_TIMEOUT_S = 2 * TELL_TIMEOUT_S  # the node hands everything over
SERVICE_STOP_S = int(DRAIN_TIMEOUT_S) + 15  # a service manager kills it
DRAIN_WAIT_S = 2 * DRAIN_TIMEOUT_S  # a command gives up on it
