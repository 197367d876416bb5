"""Finds the states in a shared directory or bucket that the logs in it still reference.

Several networks may share a state, so no single network can decide that it is garbage.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from dataclasses import dataclass

from p2pnet.errors import NotFoundError
from p2pnet.log.history import History
from p2pnet.log.stores import open_store
from p2pnet.storage.blob_store import StateStore, open_state
from p2pnet.v1 import common_pb2

UNREFERENCED_S = 3600.0  # a state may be stored long before its commit, or be in use by a reader
_STORE_BYTES_MAX = 64 << 30


@dataclass(frozen=True, slots=True)
class StoredNetwork:
    """A network whose log and states are in a store.

    `steps` has the states that it can resume from or that a job retains, by step and VNode.
    `journals` are needed for audits. A closed network needs neither.
    """

    network_id: str
    name: str
    closed: bool
    steps: Mapping[int, Mapping[str, common_pb2.BlobRef]]
    journals: tuple[common_pb2.BlobRef, ...] = ()

    @property
    def digests(self) -> dict[str, None]:
        """The digests of these states, in hex."""
        return {ref.digest.hex(): None for states in self.steps.values() for ref in states.values()}


def stored_networks(url: str) -> list[StoredNetwork]:
    """The networks in a store; raises LocalError if a log is damaged or cannot be read."""
    return list(map(_stored, stored_logs(url)))


def stored_logs(url: str) -> list[History]:
    """The logs in a store. Raises as `stored_networks`."""
    logs = open_store(url)
    histories = list(map(History, logs.networks()))
    for history in histories:
        history.extend(logs.read(history.network_id))
    return histories


def _stored(history: History) -> StoredNetwork:
    network_id = history.network_id
    name = history.parsed_manifest.name if history.parsed_manifest else ""
    if history.closing is not None:
        return StoredNetwork(network_id, name, True, {})
    return StoredNetwork(network_id, name, False, needed_states(history), history.journals)


def needed_states(history: History) -> dict[int, Mapping[str, common_pb2.BlobRef]]:
    """The states that a network can resume from or that a job retains, by step and VNode."""
    steps: dict[int, Mapping[str, common_pb2.BlobRef]]
    steps = {step: commit.states for step, commit in history.revertible.items() if commit.states}
    if history.genesis is not None and (history.before is None or history.commit is None):
        steps[int(history.genesis.step)] = history.genesis.states
    return dict(sorted(steps.items()))


def clean(url: str, *, now: float | None = None) -> int:
    """Deletes states that no network needs any more; returns how many.

    Raises:
        LocalError: a log is damaged or cannot be read; then nothing is deleted.
    """
    store = open_state(url, _STORE_BYTES_MAX)
    old = (time.time() if now is None else now) - UNREFERENCED_S
    # Listed before the logs are read, so that a state stored in between is not a candidate.
    candidates = [digest for digest, at in store.written_at().items() if at < old]
    networks = stored_networks(url)
    used = {digest: None for network in networks for digest in network.digests}
    used |= {ref.digest.hex(): None for network in networks for ref in network.journals}
    unused = [digest for digest in candidates if digest not in used]
    for digest in unused:
        store.drop(digest)
    return len(unused)


def damaged(url: str, network: StoredNetwork) -> list[tuple[int, str]]:
    """The states of a network that are missing or damaged, as (step, VNode)."""
    store: StateStore = open_state(url, _STORE_BYTES_MAX)
    found = []
    for step, states in network.steps.items():
        for vnode, ref in sorted(states.items()):
            try:
                store.get(ref.digest.hex())
            except NotFoundError:
                found.append((step, vnode))
    return found
