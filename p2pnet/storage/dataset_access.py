"""Access control for the shards of datasets.

Only a dataset's holders send its shards, so a machine that trains on them never passes them on.
Besides the readers that `p2pnet.records.readers` names, a holder serves:

- anybody who may use a model, with that model's files;
- a peer that the owner or this holder has just asked to store the dataset;
- the machines of a running job. The job's log names its datasets and its orchestrator, and that
  says whether a machine takes part. Both are asked for each shard, so the right ends with the job.

A caller names the dataset that it wants. Otherwise a stranger could list another dataset's shards
as those of their own, and have a peer that may read them fetch them (a confused deputy).
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Mapping

from p2pnet.base.core import keep_latest
from p2pnet.errors import P2PNetError, RefusedError, UnreachableError
from p2pnet.hops.peers import Peers, network_record_in
from p2pnet.hops.refusals import BUSY, NO_ACCESS, STATE_LOST
from p2pnet.log.cache import LogCache
from p2pnet.log.history import History
from p2pnet.log.jobs import datasets_of
from p2pnet.net.rpc.methods import Caller
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.keyspace import network_key
from p2pnet.records.manifest import check_network_id
from p2pnet.records.policy import Policy
from p2pnet.records.readers import may_read_dataset, reads_everything, who_reads_dataset
from p2pnet.storage.blob_access import LEARNS_S, QUICK_LOOKUP_S, READ_RIGHTS_S
from p2pnet.storage.community_networks import CommunityNetworks
from p2pnet.storage.transfers import transfer_s
from p2pnet.v1.orchestrator_pb2 import StatusRequest
from p2pnet.v1.vnode_pb2 import BlobGetRequest

NEW_HOLDERS_MAX = 1024
COPY_BEGINS_S = 60.0


class DatasetAccess:
    """Decides who gets the shards of the datasets that this node holds. Lives on the gRPC thread.

    Args:
        held: those datasets, by id.
        policy: returns the node's, with a community's withdrawals.
    """

    def __init__(
        self,
        swarm: Peers,
        held: Mapping[str, OpenDataset],
        networks: CommunityNetworks,
        policy: Callable[[], Policy],
    ) -> None:
        self._swarm, self._held, self._networks, self._policy = swarm, held, networks, policy
        self._new_holders: dict[tuple[str, str], float] = {}  # by dataset and peer: until when
        self._logs = LogCache(swarm)

    def allow_copy(self, dataset: OpenDataset, peer_id: str) -> None:
        """Lets a future holder read a dataset, for as long as its copy may take."""
        until = self._swarm.now() + COPY_BEGINS_S + transfer_s(dataset.about.size_bytes)
        keep_latest(self._new_holders, (dataset.dataset_id, peer_id), until, NEW_HOLDERS_MAX)

    async def check(self, request: BlobGetRequest, caller: Caller) -> None:
        """Raises RefusedError unless the caller may fetch a shard."""
        dataset, policy = self._held.get(request.dataset_id), self._policy()
        if reads_everything(policy, caller.peer_ids):
            return  # also under a new id, as when a governor signs a colleague's dataset again
        if dataset is None or request.digest not in dataset.about.shards:
            raise RefusedError("this peer does not hold that dataset", code=STATE_LOST)
        copies_until = self._new_holders.get((dataset.dataset_id, caller.peer_id), -math.inf)
        if (
            self._swarm.keypair.peer_id in caller.peer_ids
            or may_read_dataset(policy, dataset, caller.peer_ids)
            or self._swarm.now() < copies_until
        ):
            return
        if policy.awaits_charter:
            raise RefusedError("this peer has not found its community's charter yet", code=BUSY)
        if dataset.is_model_file or request.network_id:
            for wait_s in (0.0, LEARNS_S):  # a replica may learn of a network or job late
                await asyncio.sleep(wait_s)
                if self._is_for_users(dataset) or await self._is_for_job(dataset, request, caller):
                    return
        raise RefusedError(who_reads_dataset(policy, dataset), code=NO_ACCESS)

    def _is_for_users(self, dataset: OpenDataset) -> bool:
        """Whether a dataset is a model's file. In a community, it must be one of its models."""
        if not dataset.is_model_file:
            return False
        if self._swarm.policy().serves_strangers:
            return True
        if dataset.about.is_adapter:
            return True  # it is encrypted, with a key that takes the permission to export
        if dataset.about.names_of:
            return dataset.about.names_of in self._networks.logs()
        return self._networks.has_tokenizer(dataset.dataset_id)

    async def _is_for_job(
        self, dataset: OpenDataset, request: BlobGetRequest, caller: Caller
    ) -> bool:
        """Raises RefusedError (BUSY) if that is unknown."""
        if not request.network_id:
            return False
        check_network_id(request.network_id)
        try:
            async with asyncio.timeout(READ_RIGHTS_S):
                log = await self._log_of(request.network_id)
                return log is not None and await self._is_assigned(dataset, log, caller)
        except (P2PNetError, TimeoutError) as error:
            why = f"cannot check who trains on the dataset: {str(error) or 'timed out'}"
            raise RefusedError(why, code=BUSY) from None

    async def _is_assigned(self, dataset: OpenDataset, log: History, caller: Caller) -> bool:
        job, name = log.job, dataset.dataset_id
        if job is None or job.end is not None or log.closing is not None:
            return False
        if name not in datasets_of(job.begin):
            return False
        if not may_read_dataset(self._policy(), dataset, (job.signer,)):
            return False  # a job cannot give its machines more than its submitter has
        if log.orchestrator in caller.peer_ids:  # it feeds and validates the job
            return True
        if name not in (job.begin.dataset, job.begin.rehearsal.dataset):
            return False
        asked = StatusRequest(network_id=log.network_id, assignee=caller.peer_id)
        reply = await self._swarm.call(log.orchestrator, asked, timeout_s=READ_RIGHTS_S)
        return reply.is_assigned

    async def _log_of(self, network_id: str) -> History | None:
        if not self._swarm.policy().serves_strangers:  # holders are trusted, and so are replicas
            return self._networks.logs().get(network_id)
        found = await self._swarm.find_records(network_key(network_id), timeout_s=QUICK_LOOKUP_S)
        if (record := network_record_in(found)) is None:
            raise UnreachableError("the DHT has no record of that network")
        return await self._logs.open(network_id, record.manifest, record.log_replicas).history()
