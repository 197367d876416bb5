"""Opens networks' logs, and keeps them open between reads.

A log must be verified from its first slot or last checkpoint, which can mean a thousand signature
checks. An open `Log` remembers what it has verified, so the next read fetches only new entries,
even if the previous one timed out.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from p2pnet.errors import MalformedError
from p2pnet.hops.peers import Peers
from p2pnet.log.history import open_manifest_of
from p2pnet.log.network_log import Log, LogOnPeers
from p2pnet.log.stores import LogInStore, open_store
from p2pnet.v1 import common_pb2

CACHED_LOGS_MAX = 32
LOG_CACHE_BYTES_MAX = 256 << 20  # of the entries of all logs in one cache
HINTS_MAX = 16


def open_log(
    swarm: Peers, network_id: str, manifest: common_pb2.Signed, *, log_replicas: Sequence[str] = ()
) -> Log:
    """Opens a network's log where its manifest locates it: on peers, in a directory or on S3.

    `log_replicas` is an untrusted hint at the current replicas; the manifest names the first ones.

    Raises:
        MalformedError, ForgedError: the manifest is not that network's, or names no location.
        UsageError: this node cannot use the store; the message says why.
    """
    parsed = open_manifest_of(network_id, manifest)
    if parsed.log_replicas:
        return LogOnPeers(swarm, network_id, parsed.log_replicas, log_replicas[:HINTS_MAX])
    if not parsed.state_url:
        raise MalformedError("a manifest names neither replicas nor a store for the log")
    return LogInStore(open_store(parsed.state_url), network_id)


class LogCache:
    """An LRU cache of open logs, by network id. Lives on the gRPC thread.

    A log is never evicted during a read. Callers set their own deadlines.
    """

    def __init__(self, swarm: Peers, logs_max: int = CACHED_LOGS_MAX) -> None:
        self._swarm = swarm
        self._logs_max = logs_max
        self._logs: dict[str, Log] = {}  # least recently used first

    def __contains__(self, network_id: str) -> bool:
        """Whether `open` would return a cached log, and so needs no hint."""
        return network_id in self._logs and not self._logs[network_id].is_stuck

    def open(
        self, network_id: str, manifest: common_pb2.Signed, replicas: Sequence[str] = ()
    ) -> Log:
        """Returns the cached log, or opens it; raises as `open_log`.

        A stuck log is reopened: its replicas may all be gone, and `replicas` may name new ones.
        """
        log = self._logs[network_id] = self.take(network_id, manifest, replicas)
        self.evict(spare=network_id)
        return log

    def take(
        self, network_id: str, manifest: common_pb2.Signed, replicas: Sequence[str] = ()
    ) -> Log:
        """Like `open`, but hands the log over to a caller that will append to it and close it."""
        log = self._logs.pop(network_id, None)
        if log is None or log.is_stuck:
            return open_log(self._swarm, network_id, manifest, log_replicas=replicas)
        return log

    def has_room_for(self, network_id: str) -> bool:
        """Whether this log can be read without more than `logs_max` reads at a time."""
        others = (log for key, log in self._logs.items() if key != network_id)
        return sum(log.is_busy for log in others) < self._logs_max

    def evict(self, is_needed: Callable[[str], bool] = lambda _: True, spare: str = "") -> None:
        """Drops idle logs that are not needed or exceed the limits, except network `spare`'s."""
        count, size_bytes = 0, 0
        for network_id, log in reversed(list(self._logs.items())):
            fits = count < self._logs_max and size_bytes + log.size_bytes <= LOG_CACHE_BYTES_MAX
            if log.is_busy or network_id == spare or (fits and is_needed(network_id)):
                count, size_bytes = count + 1, size_bytes + log.size_bytes
            else:
                del self._logs[network_id]
