"""Replicates a network's states in the background, along a chain of peers.

A large model therefore crosses its submitter's uplink only once: the first peer fetches the weights
from the submitter, and each further peer from the previous one. Pending requests are saved to
files, and survive a restart.
"""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

from p2pnet.base.backoff import Backoff
from p2pnet.base.datadir import finished_files, write_private
from p2pnet.base.driver import TaskSet
from p2pnet.base.keys import short
from p2pnet.base.versioned_files import HEAD_BYTES, MessageFormat
from p2pnet.errors import LocalError, P2PNetError, RefusedError, RemoteError, ResourceError
from p2pnet.hops.peers import Peers
from p2pnet.hops.refusals import NO_MEMORY, refused_as
from p2pnet.net.rpc.methods import Caller, Method, served
from p2pnet.records.manifest import check_network_id
from p2pnet.storage.blob_service import BlobService
from p2pnet.storage.transfers import BLOB_BYTES_MAX
from p2pnet.v1 import common_pb2, data_pb2

logger = logging.getLogger(__name__)

FETCHING_MAX = 64
STATES_MAX = 10_000
NAMED_HOLDERS_MAX = 8
ASK_TIMEOUT_S = 10.0
FETCH_RETRY_S, FETCH_RETRY_MAX_S = 2.0, 600.0
TRIES_MAX = 200  # about a day, at the longest backoff
_FORMAT = MessageFormat(data_pb2.StoreStatesRequest, b"prom", version=1, bytes_max=4 << 20)


class BackgroundFetcher:
    """Fetches the states that this node has agreed to store. Lives on the gRPC thread.

    Args:
        enabled: whether this node contributes storage.
    """

    def __init__(self, swarm: Peers, blobs: BlobService, directory: Path, *, enabled: bool) -> None:
        self._swarm = swarm
        self._blobs = blobs
        self._directory = directory
        self._enabled = enabled
        self._fetching: dict[str, asyncio.Task[None]] = {}  # by network
        self._downlink = asyncio.Lock()  # one state at a time, to leave bandwidth for other traffic
        self._tasks = TaskSet("promised states")

    def services(self) -> dict[str, Method]:
        """The methods of the gRPC service Data."""
        return served(self._store_states)

    def start(self) -> None:
        """Resumes the fetches that were pending before a restart."""
        for path in finished_files(self._directory):
            try:
                if (request := _FORMAT.read(path)) is not None:
                    self._fetch_later(request)
            except LocalError as error:
                logger.warning("ignoring the list of states to fetch in %s: %s", path, error)

    async def close(self) -> None:
        """Cancels all fetches; they resume at the next start."""
        await self._tasks.close()

    async def _store_states(
        self, request: data_pb2.StoreStatesRequest, caller: Caller
    ) -> data_pb2.StoreStatesReply:
        check_network_id(request.network_id)
        if why := self._why_refused(request):
            raise RefusedError(why, code=NO_MEMORY)
        if request.states and request.network_id not in self._fetching:
            with refused_as(NO_MEMORY, ResourceError):
                await asyncio.to_thread(self._write, request)
            self._fetch_later(request)
        return data_pb2.StoreStatesReply()

    def _why_refused(self, request: data_pb2.StoreStatesRequest) -> str:
        if not self._enabled:
            return "this peer contributes no storage"
        if request.network_id not in self._fetching and len(self._fetching) >= FETCHING_MAX:
            return "this peer fetches states of too many networks: try again later"
        states = request.states
        too_many = len(states) > STATES_MAX or request.ByteSize() > _FORMAT.bytes_max - HEAD_BYTES
        if too_many or any(ref.size_bytes > BLOB_BYTES_MAX for ref in states):
            return "the states are too many or too large"
        if any(len(ref.digest) != 32 or len(ref.holders) > NAMED_HOLDERS_MAX for ref in states):
            return "a state is not named by its SHA-256 and at most 8 holders"
        return ""

    def _fetch_later(self, request: data_pb2.StoreStatesRequest) -> None:
        task = self._fetching[request.network_id] = self._tasks.spawn(self._fulfil(request))
        task.add_done_callback(lambda task: self._ended(request.network_id, task))

    def _ended(self, network_id: str, task: asyncio.Task[None]) -> None:
        if self._fetching.get(network_id) is task:
            del self._fetching[network_id]

    async def _fulfil(self, request: data_pb2.StoreStatesRequest) -> None:
        backoff, network_id = Backoff(FETCH_RETRY_S, FETCH_RETRY_MAX_S), request.network_id
        for _ in range(TRIES_MAX):
            try:
                for ref in request.states:
                    async with self._downlink:
                        await self._blobs.finder.hold_for_caller(ref, network_id)
            except P2PNetError as error:  # even if all holders are offline: they may return
                logger.info("states of network %s are not here yet: %s", network_id, error)
                await asyncio.sleep(backoff.failed())
            else:
                await self._ask_next(request)
                break
        await asyncio.to_thread(self._unlink, network_id)

    def _write(self, request: data_pb2.StoreStatesRequest) -> None:
        write_private(self._directory / request.network_id, _FORMAT.seal(request))

    def _unlink(self, network_id: str) -> None:
        (self._directory / network_id).unlink(missing_ok=True)

    async def _ask_next(self, request: data_pb2.StoreStatesRequest) -> None:
        """Asks the next willing peer in the chain to fetch the same states from this node."""
        me, left = self._swarm.keypair.peer_id, list(request.next)
        states = [
            common_pb2.BlobRef(
                digest=ref.digest,
                size_bytes=ref.size_bytes,
                holders=[me, *ref.holders][:NAMED_HOLDERS_MAX],
            )
            for ref in request.states
        ]
        while left:
            peer_id = left.pop(0)
            asked = data_pb2.StoreStatesRequest(
                network_id=request.network_id, states=states, next=left
            )
            try:
                reply = await self._swarm.call(peer_id, asked, timeout_s=ASK_TIMEOUT_S)
            except RemoteError as error:
                logger.info("cannot ask peer %s to fetch states: %s", short(peer_id), error)
                continue
            if not reply.HasField("refusal"):
                return
