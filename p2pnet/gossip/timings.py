"""The periods, timeouts and limits of membership and failure detection."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class GossipConfig:
    """All constants of the membership protocol; durations in seconds."""

    observers: int = 6  # K: the observers per member
    quorum: int = 3  # L: how many of them must agree, if there are that many
    probe_interval_s: float = 1.0  # for a member that has missed a probe
    idle_probes_per_s: float = 1.0  # of K members together, while they answer
    probe_timeout_s: float = 1.0
    misses: int = 3  # consecutive misses before an unresponsive member is suspected
    fast_failure_s: float = 0.5  # a probe that fails within this time was refused, not lost
    fast_failures: int = 2  # consecutive refusals before a member is accused of having failed
    fast_retry_s: float = 0.3
    suspicion_min_s: float = 2.0
    suspicion_max_s: float = 6.0
    # An accused member has this time, multiplied by log2 of the member count, to refute, unless
    # this node has itself observed that it is gone.
    refutation_s: float = 0.4
    # For this long, a broken connection is evidence that its peer is gone. That does not apply in
    # larger swarms, where connections are also closed to save resources.
    broken_s: float = 30.0
    broken_members_max: int = 256
    local_health: bool = True  # Lifeguard's local health; False only to measure its effect
    late_s: float = 0.5  # our own ticks that are later than this lower our local health
    stalled_s: float = 2.0  # probes missed during a longer stall do not count
    refute_interval_s: float = 0.5
    fanout: int = 4
    push_interval_s: float = 0.05  # batches news when much happens at once
    sync_interval_s: float = 10.0
    idle_sync_s: float = 90.0  # once nothing has changed for this long
    client_sync_s: float = 3.0  # replaces both for a client, to which nobody pushes news
    sync_again_s: float = 0.5  # after a sync that brought new members; doubles each time
    request_timeout_s: float = 5.0
    digests_max: int = 512  # per message; a larger ring takes several
    coordinate_s: float = 60.0  # the minimum interval between coordinate updates in our record
    coordinate_member_s: float = 1.0  # or this multiplied by the member count, if that is longer
    forget_s: float = 24 * 3600.0
    sweep_s: float = 60.0
    members_max: int = 100_000
    rumours_max: int = 4096
    pending_max: int = 128  # our pending requests, excluding probes
    statements_bytes_max: int = 64 << 10  # in one message
    piggyback_bytes_max: int = 16 << 10  # of those, on a probe or its reply
