"""Lets a simulation of long rounds and large blobs do with fewer events.

It multiplies the periods of polls together with their leases, and the size of chunks together with
the times that downloads allow for one. The timeouts of Paxos and of other single calls stay.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from importlib import import_module
from unittest.mock import patch

_POLLS = {
    "rounds.timings": (
        "POLL_WAIT_S POLL_TIMEOUT_S SILENT_PEER_S BUSY_POLL_S IDLE_POLL_S EVICTABLE_S POLL_LEASE_S "
        "RESERVE_POLL_S STRANGER_POLL_S NOTICE_S"
    ),
    "rounds.community.member.worker": "READ_EVERY_S",
    "rounds.community.orchestrator.coordinator": "BATCH_EVERY_S",
    "verification.standings_shell": "EXCHANGE_EVERY_S",
    "node.community.seats_shell": "EXCHANGE_EVERY_S",
    "testing.environment.streams": "SILENCE_S",
    "log.timings": "CLAIM_LEASE_S",
    "vnode.hosting.admission": "LEASE_S_MAX",
}
# These have little to do with rounds, and are slowed down further.
_FREQUENT = {
    "log.timings": "HEARTBEAT_S IDLE_HEARTBEAT_S QUIET_S TRAFFIC_S",
    "verification.verifier_shell": "TRUST_REFRESH_S",
    "storage.dataset_service": "UPKEEP_S",
    "orchestrator.controller": "IMPROVE_S",
    "orchestrator.leader_takeover": "LEASE_POLL_S",
    "orchestrator.leader_takeover_shell": "SCAN_EVERY_S",
    "orchestrator.orchestrator_shell": "JOBS_EVERY_S",
}
_FREQUENT_FACTOR = 8
_CHUNKS = {
    "storage.transfers": "CHUNK_BYTES TRANSFER_TIMEOUT_S CALL_S_MAX",
    "storage.blob_server": "LONG_POLL_S POLL_S_MAX",
    "storage.chunk_download": "TICK_S USELESS_S BATCH_S TRACK_TIMEOUT_S",
    "storage.chunk_picker": "PATIENCE_FIRST_S PATIENCE_MIN_S",
    "storage.tracker": "GRANT_WINDOW_S QUEUED_S SPREAD_S SPREAD_S_MAX CROWDED_S",
}


@contextmanager
def coarse_time(polls: int, chunks: int) -> Iterator[None]:
    """Applies these factors within the `with` block."""
    tables = (_POLLS, polls), (_FREQUENT, _FREQUENT_FACTOR * polls), (_CHUNKS, chunks)
    # A module that is imported during the block would keep the changed values.
    for name in ("rounds.worker", "rounds.swarm.coordinator"):
        import_module(f"p2pnet.{name}")
    constants = [
        (name, vars(import_module(f"p2pnet.{module}"))[name], factor)
        for table, factor in tables
        for module, names in table.items()
        for name in names.split()
    ]
    modules = [module for name, module in sys.modules.items() if name.startswith("p2pnet.")]
    with ExitStack() as stack:
        for name, value, factor in constants:
            for module in modules:
                if vars(module).get(name) is value:
                    stack.enter_context(patch.object(module, name, factor * value))
        yield
