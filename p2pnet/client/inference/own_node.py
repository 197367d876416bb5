"""Has the user's own node run a whole network, so that inputs never leave this machine."""

from __future__ import annotations

import asyncio
import math
from functools import partial

from p2pnet.base.backoff import Backoff
from p2pnet.base.driver import loop_time
from p2pnet.base.units import format_size
from p2pnet.base.waits import working
from p2pnet.client.connection import raise_refusal
from p2pnet.client.inference.serving import ask_to_serve
from p2pnet.client.network_lookup import describe
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import ForgedError, RefusedError, RemoteError, ResourceError
from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.memory import host_bytes
from p2pnet.hops.refusals import BAD_REQUEST, Meaning, meaning
from p2pnet.log.frozen import is_community_release
from p2pnet.log.stored_networks import is_superseded
from p2pnet.v1 import gossip_pb2, records_pb2
from p2pnet.vnode.hosting.hosted_network import SERVED_TERM
from p2pnet.vnode.inference.serving import SERVING_LEASE_S_MAX

STANDBY = "standby"  # the role of a non-primary replica in a `whereis` row
LOADING_S = 600.0  # the longest that a prompt waits for its own node
OWN_NODE_POLL_S = 0.05  # the node itself delays its reply while it loads
OWN_NODE_RETRY_S, OWN_NODE_RETRY_MAX_S = 30.0, 600.0  # after the node has refused

Place = tuple[str, int]  # a host's peer id, and the term in which it has the VNode


async def load_here(
    session: Session, network: NetworkInfo, *, may_host: bool = True, hold: bool = False
) -> dict[str, Place] | None:
    """Makes the user's node serve a network for another SERVING_LEASE_S_MAX.

    Returns the VNodes' places, or None while the node is still loading them.

    Args:
        may_host: the node may have VNodes. If it has all of these, it need not load them again.
        hold: see `ServeRequest`.

    Raises:
        RemoteError: it cannot.
    """
    me = (await session.info()).peer_id
    rows = await session.where_is(network) if may_host else ()
    places = {
        row.vnode: (me, row.term) for row in rows if row.peer_id == me and row.role != STANDBY
    }
    if len(places) == len(network.vnodes):  # the records outlive a displaced network's VNodes
        hosted = (await describe(session, me)).vnodes
        if any(row.network_id == network.network_id for row in hosted):
            return places
    reply = await ask_to_serve(session, network, me, SERVING_LEASE_S_MAX, hold=hold)
    raise_refusal(reply)
    return dict.fromkeys(network.vnodes, (me, SERVED_TERM)) if reply.ready else None


class LocalRelease:
    """Runs a community's release on the user's node, if that is a member and has room.

    Likewise an imported model that `may_be_held`. Other networks run there only after `require`.
    Runs on an asyncio loop.

    Attributes:
        is_default: whether the node is asked to run this network even without `require`.
        why_not: why the node does not run it, as of the last call of `places`.
        could_run: whether it runs by default, and fits the node's limits and permissions. If the
            node then refuses, that is only for the time being. Likewise as of the last call.
    """

    def __init__(self, session: Session, network: NetworkInfo, graph: CompiledGraph) -> None:
        self._session, self._network, self._graph = session, network, graph
        payload = network.manifest.payload if network.manifest else b""
        self._manifest = records_pb2.Manifest.FromString(payload)
        self.why_not = ""
        self.could_run = False
        self._places: dict[str, Place] | None = None
        is_release = is_community_release(self._manifest)
        # A model for embeddings must not replace the one for chats.
        is_chat_model = bool(graph.tokenizer and graph.context) and not graph.trainable
        self._hold = network.may_be_held and is_chat_model and not is_release
        self.is_default = is_release or self._hold
        self._ask_at = -math.inf if self.is_default else math.inf
        self._retries = Backoff(OWN_NODE_RETRY_S, OWN_NODE_RETRY_MAX_S)
        self._asking = asyncio.Lock()

    async def places(self) -> dict[str, Place] | None:
        """The VNodes' places on the user's node, or None. Waits while the node loads them.

        Raises:
            ForgedError: the weights are not those that the governors signed.
        """
        if loop_time() >= self._ask_at:
            async with self._asking:
                if loop_time() >= self._ask_at:
                    await self._ask()
        return self._places

    async def require(
        self, advice: str = "fix that, or let other hosts answer"
    ) -> dict[str, Place]:
        """Like `places`, but asks again after a refusal, and raises ResourceError for None."""
        if self._places is None:
            self._ask_at, self.why_not = -math.inf, ""
        if places := await self.places():
            return places
        raise self.refusal(advice)

    def refusal(self, advice: str) -> ResourceError:
        """The error for prompts that must stay here, after `places` has returned None."""
        return ResourceError(
            f"your prompts must stay on this machine, which cannot run {self._network.name} now "
            f"({self.why_not}): {advice}"
        )

    def failed(self) -> None:
        """Notes that a request has failed, since the node may have dropped the release."""
        if self._places is not None:
            self._ask_at = -math.inf

    async def _ask(self) -> None:
        try:
            self._places, self.why_not = await self._load(), ""
            self._ask_at = loop_time() + SERVING_LEASE_S_MAX / 2
        except RemoteError as error:
            if isinstance(error, RefusedError) and error.code == BAD_REQUEST:
                raise ForgedError(str(error)) from None  # other hosts have the same weights
            if isinstance(error, RefusedError) and meaning(error.code) is Meaning.NEVER:
                self.could_run = False
            self._places, self.why_not = None, str(error)
            self._ask_at = loop_time() + self._retries.failed()

    async def _load(self) -> dict[str, Place]:
        if any(neighbour_of(node.type) for node in self._graph.nodes):
            raise RefusedError("some of its layers run in another system")
        offer = await self._own_capabilities()
        weights_bytes = sum(node.param_bytes for node in self._graph.nodes)
        fits_disk = weights_bytes <= (offer.disk_bytes or math.inf)
        fits_memory = host_bytes(self._graph) <= offer.memory_bytes
        self.could_run = self.is_default and fits_disk and fits_memory
        if why := (await self._session.info()).needs_restart:
            raise RefusedError(why)
        may_host = bool(offer.vnodes)
        if may_host and is_superseded(await self._session.policy(), self._network.manifest):
            may_host = False  # its DHT records outlive its VNodes
        # Once prompts go elsewhere, they do not wait for the node again.
        until = loop_time() + (0.0 if self.why_not else LOADING_S)
        size = format_size(weights_bytes)
        what = f"loading {self._network.name} ({size}) on this machine, so prompts stay here"
        load = partial(load_here, self._session, self._network, hold=self._hold)
        with working(what) as wait:
            while not (places := await load(may_host=may_host)):
                if loop_time() >= until:
                    raise RefusedError("it is still loading the release")
                may_host, wait.why = False, (await self._session.info()).downloading
                await asyncio.sleep(OWN_NODE_POLL_S)
        return places

    async def _own_capabilities(self) -> gossip_pb2.Capabilities:
        """What the user's node contributes; raises RefusedError if it cannot run a network."""
        info = await self._session.info()
        members = await self._session.live_member_records()
        own = [one for one in members if one.peer_id == info.peer_id and one.grpc_targets]
        if not own or info.community != self._manifest.community:
            group = "community" if self._manifest.community else "swarm"
            raise RefusedError(f"this command uses no node that has joined the {group}")
        offer = own[0].capabilities
        if not offer.memory_bytes:
            raise RefusedError("its node contributes no memory")
        return offer
