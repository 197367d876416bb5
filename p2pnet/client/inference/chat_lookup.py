"""Finds the model that answers a member, preferring the one that its own node holds.

Training, exports and evaluations must get exactly the network that was named: see `releases.find`.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace

from p2pnet.client.connection import with_timeout
from p2pnet.client.inference.held_release import held_model, is_updating
from p2pnet.client.inference.own_node import LOADING_S, LocalRelease
from p2pnet.client.inference.prompt_choice import choice_of
from p2pnet.client.inference.recipients import Recipients
from p2pnet.client.networks import NetworkInfo, is_pinned
from p2pnet.client.session import Session
from p2pnet.errors import RemoteError
from p2pnet.graph.compiler import from_json
from p2pnet.records.policy import Policy


async def find_for_chat(session: Session, name: str, *, local: bool = False) -> NetworkInfo:
    """Like `Session.find`, but a member's own copy answers if the trusted nodes are off.

    The community's name means that copy until the node has verified the current release. If it
    cannot get that, other hosts answer with it, unless prompts must stay `local`, or the user has
    not allowed that (`PromptChoice`).
    """
    return await with_timeout(_find(session, name, local=local), LOADING_S)


async def _find(session: Session, name: str, *, local: bool) -> NetworkInfo:
    policy = await session.policy()
    if policy.charter is None:
        return await session.find(name)
    if not (named := policy.release_named(name)):
        return await _find_network(session, policy, name)
    if named != policy.community_id or (earlier := await _earlier_model(session, policy)) is None:
        return await session.find(name)
    try:
        await Recipients(session, policy).check_any_is_up()
        current = await session.find(name)
    except RemoteError:
        return earlier
    # A trusted node has every release on its disk.
    is_trusted = (await session.info()).peer_id in policy.trusted
    if local or not (is_trusted or (await choice_of(session)).read() is False):
        await is_updating(session)
        return await _earlier_model(session, policy) or current
    if not is_trusted and await is_updating(session) and await _runs_here(session, earlier):
        return earlier
    return current


async def _earlier_model(session: Session, policy: Policy) -> NetworkInfo | None:
    """The model that the user's node holds instead of the current release, if any."""
    if policy.release is None or (held := await held_model(session)) is None:
        return None
    if held.manifest is None or policy.runs_release(held.manifest, policy.release):
        return None
    return replace(held, charter=policy.community_id, stands_in_for=policy.release.name)


async def _runs_here(session: Session, held: NetworkInfo) -> bool:
    graph = await asyncio.to_thread(from_json, held.held_graph)
    return bool(await LocalRelease(session, held, graph).places())


async def _find_network(session: Session, policy: Policy, name: str) -> NetworkInfo:
    """Finds a network by its own name or id."""
    held = await held_model(session)
    if held is not None and name in (held.name, held.network_id):
        try:
            await Recipients(session, policy).check_any_is_up()
            found = await session.find(name)
        except RemoteError:
            return held
        if found.network_id == held.network_id:
            return replace(found, held_graph=held.held_graph, may_be_held=True)
    else:
        found = await session.find(name)
    return replace(found, may_be_held=policy.release is None and not is_pinned(found))
