"""A client's session: its calls to the local node, to peers and to orchestrators.

The local node, over its control socket, reports who is a member and where VNodes are hosted.
Tensors, weights and training data go directly to peers. An orchestrator may be replaced at any
time, so calls to it are retried with its successor. Everything here runs on an asyncio loop.
"""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import IO

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import KeyPair, sha256, short
from p2pnet.client import network_lookup, network_peers, releases
from p2pnet.client.connection import STEP_TIMEOUT_S, RetryBudget, raise_refusal
from p2pnet.client.network_peers import find_orchestrator
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.node_connection import GONE, LocalNodeError, NodeConnection, reported_call
from p2pnet.client.replicated_logs import find_logs, read_replicated_log, status_of
from p2pnet.errors import (
    ForgedError,
    P2PNetError,
    RefusedError,
    RemoteError,
    ResourceError,
    UnreachableError,
    UsageError,
    reraised,
)
from p2pnet.hops.frames import Buffer, Request
from p2pnet.hops.hops_shell import Hops
from p2pnet.hops.refusals import CLOSED, NO_ACCESS, STILL_STORING, is_not_orchestrator
from p2pnet.log.timings import SNAPSHOT_TIMEOUT_S
from p2pnet.net.rpc.channel import Stream, method_of
from p2pnet.net.rpc.dialer import PeerContact, TcpDialer
from p2pnet.records.invitations import invitation_key
from p2pnet.records.policy import open_policy
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, BlobStore, open_state, store_exists
from p2pnet.storage.chunk_download import ChunkDownload, is_shared
from p2pnet.storage.download_history import DownloadHistory
from p2pnet.storage.patches import merge_for_client
from p2pnet.storage.transfers import (
    CAN_COMPRESS,
    LARGE_BYTES,
    DeltaOffered,
    Transfers,
    append,
    content_of,
    transfer_s,
    while_progressing,
)
from p2pnet.v1 import (
    Asks,
    ReplyT,
    common_pb2,
    control_pb2,
    gossip_pb2,
    orchestrator_pb2,
    records_pb2,
    vnode_pb2,
)

__all__ = ["GONE", "LocalNodeError", "NetworkInfo", "Session"]

ASK_TIMEOUT_S = 10.0
ASK_LIMIT_S = 60.0  # the total time to get an answer from any orchestrator
NETWORKS_MAX = 256
_DOWNLOADS_BYTES_MAX = 8 << 30

_STALLED_STATES = ("waiting", "uncommitted")  # network states that a log without a quorum can cause


class Session(NodeConnection, Transfers):
    """A connection to a node's control socket, and through it to the swarm.

    Attributes:
        token_cache: the directory in which tokenized training data is kept, if there is one.
        downloads: likewise for the interrupted downloads of large states.
        reply_cache: likewise for what frozen weights have answered; see `ReplyCache`.
        prompt_choices: likewise for where the user's prompts may go; see `PromptChoice`.
        allows_strangers: whether the user lets uninvited machines have their training data.
    """

    token_cache: Path | None = None
    downloads: Path | None = None
    reply_cache: Path | None = None
    prompt_choices: Path | None = None
    allows_strangers = False

    def __init__(
        self, socket: Path, keys: Sequence[KeyPair] = (), tickets: Sequence[bytes] = ()
    ) -> None:
        """`keys` and `tickets` identify the user to peers, for networks' access checks."""
        super().__init__(socket)
        self._keys = keys
        self._dialer = TcpDialer(KeyPair.from_seed(os.urandom(32)), also=keys, tickets=tickets)
        self._hops = Hops(self._dialer)
        self._contacts: dict[str, PeerContact] = {}
        self._located: dict[str, NetworkInfo] = {}  # by network id, at most NETWORKS_MAX
        self._history = DownloadHistory()

    def show(self, tickets: Sequence[bytes]) -> None:
        """Presents these tickets to peers from now on."""
        self._dialer.show(tickets)

    async def close(self) -> None:
        await self._hops.close()
        await self._dialer.close()
        await super().close()

    # Peers

    async def contact(self, peer_id: str) -> PeerContact:
        """Returns a peer's address and certificate; raises UnreachableError if it is unknown."""
        if peer_id not in self._contacts:
            reply = await self.ask_node(control_pb2.PeerRequest(peer_id=peer_id))
            if not reply.HasField("member_record"):
                raise UnreachableError(f"the local node does not know peer {short(peer_id)}")
            if reply.swarm_secret:  # the peer may never have shaken hands with the local node
                self._dialer.also = (invitation_key(reply.swarm_secret), *self._keys)
            record = gossip_pb2.MemberRecord.FromString(reply.member_record.payload)
            self._contacts[peer_id] = PeerContact(
                peer_id,
                tuple(record.grpc_targets),
                record.grpc_certificate,
                len(record.capabilities.relays),
            )
        return self._contacts[peer_id]

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Calls a peer. Raises the same errors as `p2pnet.net.rpc.dialer.Dialer.call`."""
        contact, (method, reply_type) = await self.contact(peer_id), method_of(request)
        try:
            with reported_call(f"peer {short(peer_id)}", method):
                return await self._dialer.call(
                    contact, method, request, reply_type, timeout_s=timeout_s
                )
        except UnreachableError:
            self._contacts.pop(peer_id, None)  # its address may have changed
            raise

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        """Sends a request, with an optional tensor, to a VNode's host. Returns the reply.

        Raises:
            UnreachableError: the connection failed or timed out.
        """
        contact = await self.contact(peer_id)
        try:
            return await self._hops.hop(contact, request, payload, timeout_s=timeout_s)
        except UnreachableError:
            self._contacts.pop(peer_id, None)
            raise

    @asynccontextmanager
    async def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AsyncIterator[Stream[ReplyT]]:
        contact = await self.contact(peer_id)
        async with self._dialer.stream(contact, method, reply_type, timeout_s=timeout_s) as stream:
            yield stream

    def is_relayed(self, peer_id: str) -> bool:
        """Whether a new call to a peer would go through a relay; True until it has been called."""
        return peer_id not in self._contacts or self._dialer.is_relayed(self._contacts[peer_id])

    # Networks

    find = releases.find
    look_up = network_lookup.look_up
    where_is = network_peers.where_is
    who_serves = network_peers.who_serves
    networks = network_lookup.list_networks

    # Orchestrators

    def newest(self, network: NetworkInfo) -> NetworkInfo:
        """Returns the cached result of `locate` if its term is higher, and else `network`."""
        located = self._located.get(network.network_id, network)
        return located if located.term > network.term else network

    async def locate(self, network: NetworkInfo) -> NetworkInfo:
        """Runs `find_orchestrator`, and caches a confirmed result for `newest`."""
        found, is_confirmed = await find_orchestrator(self, network)
        if is_confirmed:
            keep_latest(self._located, network.network_id, found, NETWORKS_MAX)
        return found

    async def ask(
        self, network: NetworkInfo, request: Asks[ReplyT], *, timeout_s: float = ASK_TIMEOUT_S
    ) -> ReplyT:
        """Calls the network's orchestrator, and retries with its successor if it is replaced.

        Raises:
            UsageError: the owner has cancelled the network.
            RefusedError: the orchestrator refused.
            UnreachableError: no orchestrator was found in time.
        """
        retries = RetryBudget(f"the orchestrator of {network.name}", ASK_LIMIT_S)
        network = self.newest(network)
        while True:
            problem: P2PNetError
            try:
                reply = await self.call(network.orchestrator, request, timeout_s=timeout_s)
                raise_refusal(reply)
                return reply
            except RefusedError as error:
                if error.code == CLOSED:
                    raise UsageError(str(error)) from None
                if not is_not_orchestrator(error.code):
                    raise
                problem = error
            except UnreachableError as error:
                problem = error
            await retries.wait(problem)
            with reraised(RefusedError, as_=UsageError):
                network = await self.locate(network)

    async def status(self, network: NetworkInfo) -> orchestrator_pb2.StatusReply:
        """Returns the network's status: from its orchestrator, or its log if none can take over.

        Raises the same errors as `ask`, and ForgedError if the graph is not the one that the owner
        signed.
        """
        reply = await self._status(network)
        if network.manifest is not None:
            signed = records_pb2.Manifest.FromString(network.manifest.payload).spec_digest
            if sha256(reply.graph) != signed:
                raise ForgedError(
                    f"the orchestrator of {network.name} reports a graph its owner did not sign"
                )
        return reply

    async def _status(self, network: NetworkInfo) -> orchestrator_pb2.StatusReply:
        request = orchestrator_pb2.StatusRequest(network_id=network.network_id)
        peer_id, reply = self.newest(network).orchestrator, None
        with suppress(RemoteError):
            reply = await self.call(peer_id, request, timeout_s=ASK_TIMEOUT_S)
            raise_refusal(reply)
            if reply.state not in _STALLED_STATES:
                return reply
        log = (await find_logs(self, network.network_id)).get(network.network_id)
        if log is not None and (log.waits_for or log.is_paused):
            if reply is None or reply.HasField("refusal"):
                with suppress(RemoteError):
                    return status_of(log, await read_replicated_log(self, log))
            else:
                reply.waits_for.extend(log.waits_for)
        if reply is not None and not reply.HasField("refusal"):
            return reply
        return await self.ask(network, request)

    # States

    async def snapshot(self, network: NetworkInfo) -> Mapping[str, common_pb2.BlobRef]:
        """Returns the VNode states of `commit`."""
        return (await self.commit(network)).states

    async def commit(self, network: NetworkInfo) -> orchestrator_pb2.CommitReply:
        """Commits the current step if necessary. During training, returns the latest commit.

        A large model's first commit takes minutes, as its hosts must load it.
        """
        request = orchestrator_pb2.CommitRequest(network_id=network.network_id)
        patience = RetryBudget(f"a commit of {network.name}", STEP_TIMEOUT_S)
        while True:
            try:
                return await self.ask(network, request, timeout_s=SNAPSHOT_TIMEOUT_S)
            except RefusedError as error:
                if error.code != STILL_STORING:
                    raise
                await patience.wait(error)

    async def fetch(self, ref: common_pb2.BlobRef, state_url: str) -> bytes:
        """Gets a VNode's state from the local node, one of its holders, or the network's store.

        Raises:
            UnreachableError: no holder has the state.
            RefusedError: the network's owner does not allow this user to export (code NO_ACCESS).
            UsageError: the store cannot be read from this machine.
        """
        is_large = not state_url and ref.size_bytes > LARGE_BYTES
        if self.downloads and is_large and (await self.info()).peer_id not in ref.holders:
            with suppress(ResourceError):  # without disk space, it cannot be resumed
                store = BlobStore(self.downloads, _DOWNLOADS_BYTES_MAX)
                with store.receiving(ref.size_bytes, ref.digest.hex()) as file:
                    await self.download(ref, state_url, file)
                    return await content_of(file)
        data = io.BytesIO()
        await self.download(ref, state_url, data)
        return data.getvalue()  # not a copy

    async def download(self, ref: common_pb2.BlobRef, state_url: str, into: IO[bytes]) -> None:
        """Like `fetch`, into a file; also raises ResourceError."""
        if state_url:
            if not store_exists(state_url):  # the URL comes from a peer, so never create a store
                raise UsageError(f"the states are in {state_url}, which cannot be read from here")
            store = open_state(state_url, BLOBS_BYTES_MAX)
            return await append(into, await asyncio.to_thread(store.get, ref.digest.hex()))
        info = await self.info()
        me, trusted = info.peer_id, open_policy(info.community, info.charter).trusted
        try:
            return await self._download(ref, into, me, trusted, accepts_delta=CAN_COMPRESS)
        except DeltaOffered as offer:
            with suppress(RemoteError):  # mostly, the local node lacks the base
                data = await merge_for_client(self, me, offer, ref)
                into.truncate(into.seek(0))
                await append(into, data)
                into.seek(0)
                return
        await self._download(ref, into, me, trusted, accepts_delta=False)

    async def _download(
        self,
        ref: common_pb2.BlobRef,
        into: IO[bytes],
        me: str,
        trusted: Sequence[str],
        *,
        accepts_delta: bool,
    ) -> None:
        if is_shared(ref, trusted, me) and me not in ref.holders:
            with suppress(RemoteError):
                timeout_s = transfer_s(ref.size_bytes)
                return await self.download_blob(me, ref.digest, into, timeout_s=timeout_s)
            download = ChunkDownload(self, me, ref, "", trusted, self._history)
            if await download.run(into, accepts_delta=accepts_delta):
                return
        others = [holder for holder in ref.holders if holder != me]
        denied: RefusedError | None = None
        failed = UnreachableError(
            f"none of the {len(ref.holders)} peers that held a state still has it"
        )
        # The local node may have a copy without being a holder, such as a release that it runs.
        # Holders are asked twice: there may be only one, whose link may break.
        for holder in while_progressing((me, *others, *ref.holders), into):
            try:
                return await self.download_blob(
                    holder,
                    ref.digest,
                    into,
                    timeout_s=transfer_s(ref.size_bytes),
                    accepts_delta=accepts_delta and holder != me and holder in trusted,
                )
            except RemoteError as error:
                if isinstance(error, RefusedError) and error.code == NO_ACCESS:
                    denied = error
                elif isinstance(error, UnreachableError) and holder in ref.holders:
                    failed = UnreachableError(f"cannot download a state now: {error}; try again")
        raise denied or failed
