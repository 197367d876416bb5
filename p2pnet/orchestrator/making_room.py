"""Has a community's trusted nodes unload as few idle networks as other work needs.

Orchestrators and governors' clients both do this. For the other side, see `displacement`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress

from p2pnet.base.tasks import Calls, call_each
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.v1 import orchestrator_pb2 as pb

DISPLACED_MAX = 16  # for one network
DISPLACE_TIMEOUT_S = 5.0
IDLE_WAIT_S = 40.0  # for networks to become idle; less than a submitter waits
ROOM_POLL_S = 0.5

# Whether the work would fit if the networks with these ids were unloaded.
FitsWithout = Callable[[Sequence[str]], Awaitable[bool]]


def may_displace(graph: CompiledGraph) -> bool:
    """Whether a community's network may take the memory of others: it is a language model."""
    return bool(graph.context or graph.is_packed)


async def displaceable(caller: Calls, trusted: Iterable[str]) -> list[pb.Displaceable]:
    """The networks that would give way, the most needed first."""
    request = pb.OverviewRequest(displaceable_only=True)
    replies = (await call_each(caller, trusted, request, DISPLACE_TIMEOUT_S)).values()
    found = [each for reply in replies for each in reply.displaceable]
    found.sort(key=lambda each: (not each.is_current, each.is_storable, each.name))
    return found[-DISPLACED_MAX:]


async def in_the_way(
    networks: Sequence[pb.Displaceable], fits_without: FitsWithout
) -> list[pb.Displaceable]:
    """Those of `displaceable` that must go for work that does not fit; none if it never would."""
    leaving = list(networks)
    if not (leaving and await fits_without(ids_of(leaving))):
        return []
    for network in networks:
        others = [each for each in leaving if each is not network]
        if others and await fits_without(ids_of(others)):
            leaving = others
    return leaving


async def displace(
    caller: Calls, trusted: Sequence[str], request: pb.UnloadRequest, fits_without: FitsWithout
) -> bool:
    """Unloads networks if they are idle now. Returns whether all were.

    In that case it waits a limited time for their hosts to free the memory.
    """
    replies = await call_each(caller, trusted, request, DISPLACE_TIMEOUT_S)
    unloaded = {network_id for reply in replies.values() for network_id in reply.network_ids}
    if not unloaded.issuperset(request.network_ids):
        return False
    with suppress(TimeoutError):
        async with asyncio.timeout(DISPLACE_TIMEOUT_S):
            while not await fits_without(()):  # noqa: ASYNC110
                await asyncio.sleep(ROOM_POLL_S)
    return True


def ids_of(networks: Iterable[pb.Displaceable]) -> list[str]:
    return [each.network_id for each in networks]


def in_use_text(networks: Iterable[pb.Displaceable]) -> str:
    """The reason why these networks have not made room."""
    names = " and ".join(each.name for each in networks)
    return f"it needs the memory of {names}, still in use: try again later, or raise --memory"
