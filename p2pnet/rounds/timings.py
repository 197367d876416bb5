"""The timings of the orchestrator's polls in rounds, which depend on each other."""

# A long poll: the peer waits for news, but replies well before the orchestrator gives up.
POLL_WAIT_S = 5.0
POLL_TIMEOUT_S = POLL_WAIT_S + 15
SILENT_PEER_S = POLL_TIMEOUT_S + 10  # one poll that times out does not exclude a peer

BUSY_POLL_S, IDLE_POLL_S = 0.5, 5.0  # between the polls of a peer with work, and of one without
EVICTABLE_S = 3 * IDLE_POLL_S  # without a poll, after which a network's job is probably over

# Each poll renews the lease for which a peer keeps the network's weights.
POLL_LEASE_S = 60.0
RESERVE_POLL_S = POLL_LEASE_S / 3  # a peer that no round needs for now must keep them
# A peer that may not train should let its lease end. It is polled in case its address has changed.
STRANGER_POLL_S = 1.5 * POLL_LEASE_S
NOTICE_S = 2 * STRANGER_POLL_S + POLL_TIMEOUT_S  # a notice without an end survives a lost poll
