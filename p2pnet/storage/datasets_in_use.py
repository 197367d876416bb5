"""Finds the open networks and running jobs that need a dataset, by reading the swarm's logs."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from dataclasses import dataclass

from p2pnet.base.keys import peer_id_of
from p2pnet.errors import RemoteError
from p2pnet.hops.peers import Peers
from p2pnet.log.entries import peek
from p2pnet.log.history import History
from p2pnet.log.jobs import datasets_of
from p2pnet.log.replication.single_replica import read_from_any
from p2pnet.storage.garbage_collector import Listings, all_logs
from p2pnet.storage.referenced_states import stored_logs

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Use:
    """A network's need for a dataset.

    Attributes:
        network: its name.
        user: the peer id that has submitted it, or started its job.
        is_job: the dataset is a running job's. Otherwise it has the network's text files.
    """

    dataset_id: str
    network: str
    user: str
    is_job: bool

    def __str__(self) -> str:
        if self.is_job:
            return f"a job of {self.network} is using it: `p2pnet stop {self.network}` ends that"
        return f"the network {self.network} needs it, until `p2pnet cancel {self.network}`"


@dataclass(frozen=True, slots=True)
class _Log:
    """What a log said when it had this length. `ends` has the networks that it continues."""

    next_slot: int
    uses: tuple[Use, ...] = ()
    ends: tuple[str, ...] = ()


class DatasetsInUse:
    """Reads a log again only if it has grown.

    Args:
        state_url: this node's store, whose logs count too; may be empty.
    """

    def __init__(self, swarm: Peers, state_url: str = "") -> None:
        self._swarm, self._state_url = swarm, state_url
        self._logs: dict[str, _Log] = {}

    async def find(self) -> list[Use]:
        """All current uses. Raises P2PNetError if too few logs can be read to know them."""
        listed = await all_logs(self._swarm)
        self._logs = logs = {name: await self._read(name, listed[name]) for name in listed}
        ended = {name for log in logs.values() for name in log.ends}
        uses = [use for name, log in logs.items() if name not in ended for use in log.uses]
        if self._state_url:
            stored = await asyncio.to_thread(stored_logs, self._state_url)
            uses += [use for history in stored for use in _uses_in(history)]
        return uses

    async def _read(self, network_id: str, listings: Listings) -> _Log:
        known, policy = self._logs.get(network_id, _Log(0)), self._swarm.policy()
        if known.next_slot >= listings[0][1].next_slot:
            return known
        try:
            history = await read_from_any(self._swarm, network_id, [peer for peer, _ in listings])
        except RemoteError as error:
            if not policy.serves_strangers:
                raise
            logger.info("the log of network %s is ignored: %s", network_id, error)
            return known  # any member can list a log, and must not block all deletion by that
        ends = () if history.manifest is None else policy.ended_by(history.manifest)
        return _Log(history.next_slot, tuple(_uses_in(history)), tuple(ends))


def _uses_in(history: History) -> Iterator[Use]:
    manifest, genesis, job = history.parsed_manifest, history.genesis, history.job
    if history.closing is not None or manifest is None or genesis is None:
        return
    if tokenizer := peek(genesis.graph, "tokenizer"):
        yield Use(str(tokenizer), manifest.name, peer_id_of(manifest.owner), is_job=False)
    if job is not None and job.end is None:
        for dataset_id in datasets_of(job.begin):
            yield Use(dataset_id, manifest.name, job.signer, is_job=True)
