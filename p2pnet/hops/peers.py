"""The interface through which hosts and orchestrators use the swarm.

`p2pnet.storage.peers_role` implements it. Everything here may be called on the gRPC thread: members
are immutable snapshots, and asynchronous calls cross to the trio thread at most once.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass, field
from typing import IO, Any, Protocol

from p2pnet.base.keys import KeyPair
from p2pnet.errors import MalformedError
from p2pnet.gossip.vivaldi import Coordinate
from p2pnet.hops.frames import Buffer, Request
from p2pnet.net.multiaddr import parse
from p2pnet.records.keyspace import vnode_key
from p2pnet.records.policy import Policy
from p2pnet.records.record import OpenRecord
from p2pnet.records.seats import SeatLookup
from p2pnet.v1 import Asks, ReplyT, common_pb2, records_pb2, vnode_pb2


@dataclass(frozen=True, slots=True)
class MemberView:
    """A member of the swarm as this node sees it now; `gflops` is 0 if not measured."""

    peer_id: str
    alive: bool
    hosting: bool
    addrs: tuple[str, ...]
    cpus: float
    memory_bytes: int
    memory_used_bytes: int
    gflops: float
    vnodes: int
    ip_group: str = ""  # of its advertised address; its peer id if that is private
    # Vivaldi, from its member record, so the same on all nodes
    coordinate: Coordinate | None = None
    suspect: bool = False  # alive, but suspected of having failed
    gateways: tuple[str, ...] = ()  # external systems that it has gateways to, e.g. hivemind
    fingerprint: str = ""  # of its floating-point behaviour; "": unknown
    authorities: tuple[str, ...] = ()  # that have issued it a credential
    up_bytes_per_s: int = 0  # measured bandwidth to other sites; 0: not measured yet
    down_bytes_per_s: int = 0
    near_bytes_per_s: int = 0  # to peers at its own site
    credentials: tuple[bytes, ...] = field(default=(), repr=False)  # for `Policy.may_compute`
    community: str = ""  # that it claims to have joined; only a hint
    workers: int = 1  # compute workers, each with `gflops`

    @property
    def memory_free_bytes(self) -> int:
        """The contributed memory that is not in use."""
        return self.memory_bytes - self.memory_used_bytes

    @property
    def machine(self) -> str:
        """Its machine's IP addresses, which other nodes may share; "" if unknown."""
        try:
            return " ".join(sorted({parse(addr).host for addr in self.addrs}))
        except MalformedError:  # it is reachable only through a relay
            return ""


class Peers(Protocol):
    """The swarm, as seen from the gRPC thread."""

    @property
    def keypair(self) -> KeyPair:
        """This node's identity."""

    def now(self) -> float:
        """The node's clock, seconds (`p2pnet.base.clock`)."""

    def member_record(self) -> common_pb2.Signed | None:
        """This node's own signed member record."""

    async def introduce(self, peer_id: str, member_record: common_pb2.Signed) -> None:
        """Passes an authenticated peer's member record to the membership protocol.

        Raises:
            ForgedError: it is not signed by that peer.
            MalformedError: it is not a member record.
        """

    def members(self) -> Sequence[MemberView]:
        """All known members including this node, ordered by peer id."""

    @property
    def seats(self) -> SeatLookup:
        """The node's replica of its community's invitations."""

    def policy(self) -> Policy:
        """Who may do what in this swarm, as of now."""

    async def call(self, peer_id: str, request: Asks[ReplyT], *, timeout_s: float) -> ReplyT:
        """Makes one unary RPC to a peer; the request's type selects the method.

        Raises:
            UnreachableError: unknown peer, no connection, or timeout.
            RefusedError: the peer's gRPC layer refused the call.
        """

    async def hop(
        self, peer_id: str, request: Request, payload: Buffer | None, *, timeout_s: float
    ) -> tuple[vnode_pb2.HopReply, memoryview | None]:
        """Sends a request with its payload to a host; returns the reply with its payload.

        The sent payload must not change meanwhile. Raises the same errors as `call`; a refusal
        by the host itself is in the reply.
        """

    def stream(
        self, peer_id: str, method: str, reply_type: type[ReplyT], *, timeout_s: float
    ) -> AbstractAsyncContextManager[Any]:
        """An open stream to a peer; see `net.rpc.dialer.Dialer.stream`."""

    def is_relayed(self, peer_id: str) -> bool:
        """Whether a new call to a peer would go through a relay."""

    async def put_blob(
        self,
        peer_id: str,
        data: bytes,
        *,
        network_id: str,
        timeout_s: float,
        digest: bytes = b"",
        guard: common_pb2.Signed | None = None,
        holders: Sequence[str] = (),
    ) -> None:
        """Stores a copy of a state on a peer; see `Transfers.put_blob`. Raises as `call`."""

    async def get_blob(
        self,
        peer_id: str,
        digest: bytes,
        *,
        timeout_s: float,
        network_id: str = "",
        dataset_id: str = "",
    ) -> bytes:
        """Fetches a state or a dataset's shard, for a network if given, and checks its digest.

        Raises ForgedError, and the errors of `call`.
        """

    async def download_blob(
        self,
        peer_id: str,
        digest: bytes,
        into: IO[bytes],
        *,
        timeout_s: float,
        network_id: str = "",
        dataset_id: str = "",
        bytes_max: int = 0,
        accepts_delta: bool = False,
        patch_of: bytes = b"",
    ) -> None:
        """Like `get_blob`, but continues a file; see `Transfers.download_blob`.

        `bytes_max`, unless it is 0, replaces the general limit on a blob's size.
        """

    async def find_records(self, key: bytes, *, timeout_s: float) -> Sequence[OpenRecord]:
        """The verified, unexpired DHT records under a key, newest first; raises P2PNetError."""

    async def keep_record(self, key: bytes, make: Callable[[], common_pb2.Signed]) -> int:
        """Publishes a record in the DHT and keeps it alive; `make` is called for each republish.

        Returns how many peers stored it the first time.
        """

    async def drop_record(self, key: bytes) -> None:
        """Stops republishing the record under `key`."""

    async def provide(self, key: bytes) -> None:
        """Announces this node as a provider of a key."""

    def emit(self, event: str, **fields: Any) -> None:
        """Emits an event (docs/reference/events.md)."""


def may_compute(swarm: Peers, peer_id: str, now_ms: int) -> bool:
    """Asks the policy with the credentials that a peer shows, if it needs any."""
    policy = swarm.policy()
    if policy.may_compute(peer_id, (), now_ms):
        return True
    shown = (member.credentials for member in swarm.members() if member.peer_id == peer_id)
    return policy.may_compute(peer_id, next(shown, ()), now_ms)


async def find_allocations(
    swarm: Peers, network_id: str, vnode: str, *, timeout_s: float
) -> Sequence[records_pb2.Allocation]:
    """Looks up a VNode's location in the DHT: verified, unexpired records, newest first."""
    found = await swarm.find_records(vnode_key(network_id, vnode), timeout_s=timeout_s)
    return [r.content for r in found if isinstance(r.content, records_pb2.Allocation)]


def network_record_in(found: Sequence[OpenRecord]) -> records_pb2.NetworkRecord | None:
    """The newest network record among the results of a DHT lookup, or None."""
    contents = (record.content for record in found)
    return next((c for c in contents if isinstance(c, records_pb2.NetworkRecord)), None)
