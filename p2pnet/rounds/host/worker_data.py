"""Fetches the data of a DiLoCo worker's inner loops from the dataset's holders."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

import numpy as np

from p2pnet.data.arrays import Samples
from p2pnet.data.job_packs import longest_in
from p2pnet.data.packing import sample_lengths
from p2pnet.data.shards import assemble
from p2pnet.errors import ForgedError, MalformedError, P2PNetError, RefusedError, UnreachableError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.records.datasets import OpenDataset, open_dataset
from p2pnet.records.keyspace import dataset_key
from p2pnet.rounds.algorithm.assignments import Assignment, Positions
from p2pnet.rounds.algorithm.inner_loop import Data
from p2pnet.rounds.host.round_samples import RoundSamples, round_samples
from p2pnet.storage.blob_service import BlobService
from p2pnet.v1 import common_pb2, log_pb2

LOOKUP_TIMEOUT_S = 5.0
_BATCHES_MAX = 4  # in one inner step: twice what an orchestrator assigns, for rounding


class WorkerData:
    """The data of one network's job. What this host trains on stays between rounds.

    Args:
        network_id: tells holders which job entitles this host to the data.
        trusted: a community's trusted nodes, which are then the only holders to be asked.
    """

    def __init__(
        self, swarm: Peers, blobs: BlobService, network_id: str, trusted: Sequence[str] = ()
    ) -> None:
        self._swarm, self._blobs, self._trusted = swarm, blobs, trusted
        self._network_id = network_id
        self._dataset: OpenDataset | None = None
        self._holders: list[str] = []
        self._samples: RoundSamples | None = None

    async def prepare(self, graph: CompiledGraph, job: log_pb2.JobBegin) -> None:
        """Fetches what does not depend on an assignment. Raises P2PNetError."""
        dataset = await self._open(job.dataset)
        await self._samples_in(graph, dataset).prepare(partial(self._fetch, dataset))

    async def load(
        self, graph: CompiledGraph, job: log_pb2.JobBegin, peer: str, assignment: Assignment
    ) -> Data:
        """Returns the data of a peer's inner loop, for `InnerLoop.train`. Raises P2PNetError."""
        if bool(assignment.positions) != graph.is_packed:
            raise MalformedError("an assignment is for another kind of network")
        if assignment.is_gradient and not graph.has_gradient_rounds:
            raise MalformedError("an assignment asks for a gradient, which this network cannot use")
        dataset = await self._open(job.dataset)
        is_long = assignment.steps > graph.rounds and not graph.plans_steps
        if assignment.positions and (is_long or assignment.samples > _BATCHES_MAX * job.batch_size):
            raise MalformedError("an assignment has more steps or samples than the job allows")
        fetch = partial(self._fetch, dataset)
        return await self._samples_in(graph, dataset).load(job, peer, assignment.positions, fetch)

    async def lengths(
        self, graph: CompiledGraph, job: log_pb2.JobBegin, positions: Positions
    ) -> list[int]:
        """The tokens of some samples of a packed network. Raises P2PNetError."""
        dataset = await self._open(job.dataset)
        fetch = partial(self._fetch, dataset)
        _, targets = await self._samples_in(graph, dataset).load(job, "", positions, fetch)
        return [*map(int, sample_lengths(targets[np.arange(len(targets))]))]

    async def longest(self, job: log_pb2.JobBegin) -> int:
        """The tokens of the longest sample that a packed network trains on. Raises P2PNetError."""
        found = [await self._open(job.dataset)]
        if job.rehearsal.dataset:  # an instance keeps only one dataset open
            other = WorkerData(self._swarm, self._blobs, self._network_id, self._trusted)
            found.append(await other._open(job.rehearsal.dataset))
        return longest_in(each.about for each in found)

    async def whole(self, dataset_id: str, bytes_max: int) -> Samples:
        """Downloads all of a small dataset, such as a tokenizer. Raises P2PNetError."""
        dataset = await self._open(dataset_id)
        if dataset.about.size_bytes > bytes_max:
            raise ForgedError(f"the dataset {dataset_id} is too large")
        parts, fetch = range(len(dataset.about.shards)), partial(self._fetch, dataset)
        return await assemble(dataset.about, parts, fetch)

    def _samples_in(self, graph: CompiledGraph, dataset: OpenDataset) -> RoundSamples:
        self._samples = self._samples or round_samples(graph, dataset, self._swarm.keypair.peer_id)
        return self._samples

    async def _open(self, dataset_id: str) -> OpenDataset:
        if self._dataset is None or self._dataset.dataset_id != dataset_id:
            self._dataset = await self._look_up(dataset_id)
            self._samples = None
        return self._dataset

    async def _look_up(self, dataset_id: str) -> OpenDataset:
        found = await self._swarm.find_records(dataset_key(dataset_id), timeout_s=LOOKUP_TIMEOUT_S)
        found = [each for each in found if not self._trusted or each.author in self._trusted]
        if not found:
            raise UnreachableError(f"no online peer stores the dataset {dataset_id}")
        dataset = open_dataset(common_pb2.Signed.FromString(found[0].body))
        if dataset.dataset_id != dataset_id:
            raise ForgedError("a peer announces a dataset, but serves another")
        self._holders = [record.author for record in found]
        return dataset

    async def _fetch(self, dataset: OpenDataset, part: int) -> bytes:
        try:
            return await self._fetch_from_holders(dataset, part)
        except P2PNetError:  # its holders may have changed since the job began
            await self._look_up(dataset.dataset_id)
            return await self._fetch_from_holders(dataset, part)

    async def _fetch_from_holders(self, dataset: OpenDataset, part: int) -> bytes:
        at = part % len(self._holders)
        holders = [*self._holders[at:], *self._holders[:at]]
        ref = common_pb2.BlobRef(digest=dataset.about.shards[part], holders=holders)
        ref.size_bytes = dataset.about.size_bytes // len(dataset.about.shards)  # an estimate
        try:
            return await self._blobs.shards.fetch(ref, dataset.dataset_id, self._network_id)
        except RefusedError as error:
            if error.code == NO_ACCESS:  # a new orchestrator may not have called this host yet
                raise UnreachableError(str(error)) from None
            raise
