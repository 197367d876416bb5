"""Makes a community's member work for that community only.

`CALLS` classifies everything that peers can ask of a node. `CommunityGate` enforces it before a
handler parses a request or the runtime is loaded, and refuses whatever the table lacks. Handlers
still check claims, signatures and a network's permissions, as in any swarm.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass, replace
from enum import Flag, StrEnum, auto
from functools import cache, partial
from typing import Any, NamedTuple

from google.protobuf import descriptor_pool
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from p2pnet.base.keys import parse_message
from p2pnet.errors import RefusedError
from p2pnet.net.rpc.methods import Caller, Method, RawRequests, Write, refusal_for
from p2pnet.records.manifest import open_manifest
from p2pnet.records.policy import Policy
from p2pnet.v1.common_pb2 import REFUSAL_CODE_NOT_HOSTED, REFUSAL_CODE_NOT_IN_SERVICE


class Effect(StrEnum):
    """What a call makes a node do. Routing uses bounded memory, and needs no runtime."""

    ROUTES = auto()
    READS = auto()
    STORES = auto()
    COMPUTES = auto()


class Who(Flag):
    """The callers of a method, besides trusted nodes and the node's own user, who may call all.

    Only hosts, which are trusted or have a governor's credential, serve the last three.
    """

    TRUSTED = 0
    ANYONE = auto()
    GOVERNORS = auto()
    HOSTS = auto()
    PERMITTED = auto()  # the handler demands a signature, or a permission for the network


class Rule(NamedTuple):
    """A row of `CALLS`. With `has_manifest`, the request must be about a community's network."""

    effect: Effect
    callers: Who
    has_manifest: bool = False


ROUTES, READS, STORES, COMPUTES = Effect
HOPS = "VNode/Hops"

#: Every libp2p protocol, gRPC method and kind of hop that a node serves to peers.
CALLS: Mapping[str, Rule] = {
    "/ipfs/id/1.0.0": Rule(ROUTES, Who.ANYONE),
    "/ipfs/id/push/1.0.0": Rule(ROUTES, Who.ANYONE),
    "/ipfs/ping/1.0.0": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/gossip/1.0.0": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/kad/1.0.0": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/link/1": Rule(ROUTES, Who.ANYONE),  # left from the founder's swarm; it refuses all
    "/p2pnet/meet/1": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/reach/1": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/record/1": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/relay/1": Rule(ROUTES, Who.ANYONE),
    "/p2pnet/relayed/1": Rule(ROUTES, Who.ANYONE),
    "Blob/Chunks": Rule(READS, Who.ANYONE),
    "Blob/Get": Rule(READS, Who.ANYONE),
    "Blob/Put": Rule(STORES, Who.GOVERNORS | Who.HOSTS),
    "Blob/Reclaim": Rule(STORES, Who.GOVERNORS),
    "Blob/Retain": Rule(STORES, Who.TRUSTED),
    "Blob/Room": Rule(READS, Who.ANYONE),
    "Blob/Track": Rule(READS, Who.ANYONE),
    "Data/Drop": Rule(STORES, Who.PERMITTED),
    "Data/StoreDataset": Rule(STORES, Who.PERMITTED),
    "Data/StoreStates": Rule(STORES, Who.GOVERNORS),
    "Data/List": Rule(READS, Who.ANYONE),
    "Data/PutShard": Rule(STORES, Who.PERMITTED),
    "LogReplica/Accept": Rule(STORES, Who.TRUSTED),
    "LogReplica/Learn": Rule(STORES, Who.GOVERNORS),
    "LogReplica/ListLogs": Rule(READS, Who.ANYONE),
    "LogReplica/Prepare": Rule(STORES, Who.TRUSTED),
    "LogReplica/ReadLog": Rule(READS, Who.ANYONE),
    "Bandwidth/Echo": Rule(ROUTES, Who.ANYONE),
    "Orchestrator/Access": Rule(STORES, Who.PERMITTED),
    "Orchestrator/Cancel": Rule(STORES, Who.PERMITTED),
    "Orchestrator/Commit": Rule(STORES, Who.PERMITTED),
    "Orchestrator/Job": Rule(COMPUTES, Who.PERMITTED),
    "Orchestrator/Lease": Rule(READS, Who.ANYONE),
    "Orchestrator/Leaving": Rule(COMPUTES, Who.PERMITTED),
    "Orchestrator/Overview": Rule(READS, Who.ANYONE),
    "Orchestrator/Report": Rule(COMPUTES, Who.HOSTS),
    "Orchestrator/Resolve": Rule(READS, Who.ANYONE),
    "Orchestrator/ObserveAddress": Rule(READS, Who.ANYONE),
    "Orchestrator/Standings": Rule(STORES, Who.GOVERNORS),
    "Orchestrator/Status": Rule(READS, Who.ANYONE),
    "Orchestrator/Submit": Rule(COMPUTES, Who.GOVERNORS, has_manifest=True),
    "Orchestrator/Succeed": Rule(COMPUTES, Who.TRUSTED, has_manifest=True),
    "Orchestrator/Train": Rule(COMPUTES, Who.PERMITTED),
    "Orchestrator/Unload": Rule(COMPUTES, Who.GOVERNORS),
    "PNode/Allocate": Rule(COMPUTES, Who.TRUSTED, has_manifest=True),
    "PNode/Describe": Rule(READS, Who.ANYONE),
    "PNode/Drop": Rule(STORES, Who.TRUSTED),
    "PNode/Events": Rule(READS, Who.ANYONE),
    "PNode/Heartbeat": Rule(COMPUTES, Who.TRUSTED),
    "PNode/HeldRelease": Rule(READS, Who.TRUSTED),
    "PNode/Ready": Rule(STORES, Who.TRUSTED, has_manifest=True),
    "PNode/Register": Rule(STORES, Who.TRUSTED),
    "PNode/Round": Rule(COMPUTES, Who.TRUSTED, has_manifest=True),
    "PNode/Serve": Rule(COMPUTES, Who.GOVERNORS, has_manifest=True),
    "Seats/ClaimSeat": Rule(STORES, Who.PERMITTED),
    "Seats/Invitations": Rule(STORES, Who.PERMITTED),
    "Seats/ListBans": Rule(READS, Who.ANYONE),
    "Seats/TellBan": Rule(STORES, Who.TRUSTED),
    "Session/Challenge": Rule(ROUTES, Who.ANYONE),
    "Session/Open": Rule(ROUTES, Who.ANYONE),
    "VNode/Compare": Rule(COMPUTES, Who.TRUSTED),
    "VNode/Health": Rule(READS, Who.ANYONE),
    "VNode/Hops": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:collect": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:decided": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:follow": Rule(COMPUTES, Who.HOSTS),
    "VNode/Hops:forward": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:gradient": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:subgraph": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:subgraphs": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Hops:stated": Rule(READS, Who.HOSTS),
    "VNode/Hops:train": Rule(COMPUTES, Who.PERMITTED),
    "VNode/Load": Rule(COMPUTES, Who.TRUSTED),
    "VNode/Save": Rule(STORES, Who.TRUSTED),
}


@dataclass(eq=False)
class CommunityGate:
    """Decides which calls reach a node's handlers. Outside a community, all do.

    Args:
        me: this node's peer id. A caller that proves it is this node, or its user.
        credentials_of: the credentials in a peer's member record.
        has_runtime: whether the node has loaded its runtime roles; see `p2pnet.node.roles`.
    """

    me: str
    policy: Callable[[], Policy]
    credentials_of: Callable[[str], Sequence[bytes]]
    has_runtime: Callable[[], bool] = lambda: True

    def guard(self, service: str, methods: Mapping[str, Method]) -> dict[str, Method]:
        """Puts the methods of a gRPC service behind this gate."""
        return {
            name: replace(method, run=partial(self._run, f"{service}/{name}", method))
            for name, method in methods.items()
        }

    def check_hop(self, request: Message, caller: Caller, is_known: bool = True) -> None:
        """Raises RefusedError unless a hop's payload may be received.

        `is_known` is whether its network is hosted here. If not, only other hosts may send it.
        """
        if (community := self.policy()).serves_strangers:
            return
        kind = type(request).__name__.removesuffix("Request").lower()
        _refuse(self.why_refused(community, f"{HOPS}:{kind}", caller))
        if not (is_known or self._is_host(community, caller.peer_ids, caller)):
            raise RefusedError("this peer does not host that network", code=REFUSAL_CODE_NOT_HOSTED)

    def why_refused(self, community: Policy, name: str, caller: Caller) -> str:
        """Why a caller may not make the call that `CALLS` lists as `name`; "" if it may."""
        rule, proven = CALLS.get(name), caller.peer_ids
        if rule is None:
            return f"members of a community do not serve {name}"
        if self.me in proven or any(peer_id in community.trusted for peer_id in proven):
            return ""
        who = rule.callers
        if Who.ANYONE in who:
            if rule.effect is ROUTES or self.has_runtime() or self.me in community.trusted:
                return ""
            return f"this member of {community.name} only routes and relays, and stores nothing"
        if community.awaits_charter:
            return f"this peer has not found the charter of its community {community.name} yet"
        if not self._is_host(community, (self.me,), caller):
            return f"this peer works only for the trusted nodes of the community {community.name}"
        if (
            Who.PERMITTED in who
            or (Who.GOVERNORS in who and any(key in proven for key in community.governors))
            or (Who.HOSTS in who and self._is_host(community, proven, caller))
        ):
            return ""
        others = "governors" if Who.GOVERNORS in who else "trusted nodes"
        return (
            f"this peer works only for the community {community.name}, and only its {others} may "
            f"call {name}: ask a governor, or use peers outside the community"
        )

    def _is_host(self, community: Policy, peer_ids: Sequence[str], caller: Caller) -> bool:
        return any(
            community.may_compute(peer_id, self.credentials_of(peer_id), caller.wall_ms)
            for peer_id in peer_ids
        )

    async def _run(
        self, name: str, method: Method, requests: RawRequests, caller: Caller, write: Write
    ) -> bytes | None:
        if (community := self.policy()).serves_strangers:
            return await method.run(requests, caller, write)
        request_type, reply_type = _types_of(name)
        raw = None
        try:
            _refuse(self.why_refused(community, name, caller))
            if name in CALLS and CALLS[name].has_manifest:
                raw = await anext(requests, b"")
                manifest = parse_message(request_type, raw).manifest
                open_manifest(manifest)
                _refuse(community.why_excluded(manifest))
        except RefusedError as error:
            if "refusal" not in reply_type.DESCRIPTOR.fields_by_name:
                raise
            reply: bytes = reply_type(refusal=refusal_for(error)).SerializeToString()
            if method.is_unary:
                return reply
            await write(reply)
            return None
        if raw is None:
            return await method.run(requests, caller, write)
        async with aclosing(_only(raw)) as again:
            return await method.run(again, caller, write)


def _refuse(why: str) -> None:
    if why:
        raise RefusedError(why, code=REFUSAL_CODE_NOT_IN_SERVICE)


@cache
def _types_of(name: str) -> tuple[Any, Any]:
    """The classes of a method's request and reply."""
    method = descriptor_pool.Default().FindMethodByName(f"p2pnet.v1.{name.replace('/', '.')}")
    return GetMessageClass(method.input_type), GetMessageClass(method.output_type)


async def _only(request: bytes) -> AsyncGenerator[bytes, None]:
    yield request
