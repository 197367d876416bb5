"""Reads a network's log from a single replica, without a quorum.

Every entry comes with its proof, so the result is a valid prefix, but may lack later entries.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base import clock
from p2pnet.base.keys import short
from p2pnet.base.progress import BYTES_PER_S_MIN, ProgressDeadline
from p2pnet.base.progress_shell import report_progress
from p2pnet.base.tasks import Calls
from p2pnet.errors import ForgedError, RemoteError, UnreachableError
from p2pnet.log.history import History
from p2pnet.log.replication.pages import Pager
from p2pnet.log.replication.quorum import add_decided
from p2pnet.log.replication.replica_store import LOGS_BYTES_MAX

SLOT_TIMEOUT_S = 3.0
LOG_STALL_S = 30.0  # how far a replica may fall behind the minimum rate, by sending tiny pages
FRUITLESS_CALLS_MAX = 3  # in a row: a timeout and an announcement may precede a page


async def read_from_any(peers: Calls, network_id: str, replicas: Sequence[str]) -> History:
    """Reads the log from the first of these replicas that replies with valid proofs.

    Raises:
        RemoteError: none does.
    """
    problem: RemoteError = UnreachableError(f"no peer here has the log of network {network_id}")
    for replica in replicas:
        try:
            return await _read_from(peers, network_id, replica)
        except RemoteError as error:
            problem = error
    raise problem


async def _read_from(peers: Calls, network_id: str, replica: str) -> History:
    history, pager = History(network_id), Pager(network_id)
    deadline = ProgressDeadline(clock.now(), LOG_STALL_S, BYTES_PER_S_MIN)
    fruitless_calls = 0
    while fruitless_calls < FRUITLESS_CALLS_MAX and not deadline.is_expired(clock.now()):
        request, sent_at = pager.request(history.next_slot), clock.now()
        fruitless_calls += 1
        try:
            reply = await peers.call(replica, request, timeout_s=SLOT_TIMEOUT_S + pager.transfer_s)
        except UnreachableError:
            has_failed_early = clock.now() - sent_at < SLOT_TIMEOUT_S / 2
            if has_failed_early or fruitless_calls > 1:
                raise
            pager.timed_out()
            continue
        is_at_end = pager.answered(reply)
        if len(reply.entries) != len(reply.proofs) or (is_at_end and history.genesis is None):
            raise ForgedError(f"peer {short(replica)} does not prove its log")
        if is_at_end:
            return history
        for signed, proof in zip(reply.entries, reply.proofs, strict=True):
            add_decided(signed, proof, history)
        if history.size_bytes > LOGS_BYTES_MAX:
            raise ForgedError(f"the log of peer {short(replica)} exceeds the size limit")
        if reply.entries:
            fruitless_calls = 0
            size_bytes = sum(len(signed.payload) for signed in reply.entries)
            deadline.advance(clock.now(), size_bytes)
            report_progress(size_bytes)
    raise UnreachableError(f"peer {short(replica)} sends its log too slowly")
