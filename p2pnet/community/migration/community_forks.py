"""Forks a community: the local node leaves it, and continues one network in a new community."""

from __future__ import annotations

from functools import partial
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.client import names, submission
from p2pnet.client.log_reading import history_of
from p2pnet.client.release_checks import check_states, committed
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.signed_lists import publish
from p2pnet.client.withdrawals import with_withdrawals
from p2pnet.community.charters.charters import find_charter
from p2pnet.community.membership import communities, invitations
from p2pnet.community.migration import succession
from p2pnet.community.migration.dataset_copies import copy_datasets
from p2pnet.data.labels import NAMELESS
from p2pnet.errors import P2PNetError, RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiler import from_json
from p2pnet.records.charter import Changes
from p2pnet.records.community import Community
from p2pnet.v1.records_pb2 import Origin


async def fork(
    session: Session,
    founder: KeyPair,
    original: Community,
    trained: NetworkInfo,
    name: str,
    step: int | None,
    private: bool,
) -> dict[str, Any]:
    """Founds the community `name` with a copy of a network, which keeps its name and credits.

    It is public while it copies, since a private one could not connect to the original's nodes.

    Raises:
        UsageError: the local node cannot found a community, or the commit is no longer kept.
        RefusedError: the user may not export the network. The node has not left then.
    """
    assert original.charter is not None
    if original.is_private:
        raise UsageError(
            f"{original.name} is private, so a node that leaves it cannot copy anything: `p2pnet "
            "export` the model, and import it into a new community"
        )
    if name == trained.name:
        raise UsageError(f"the network keeps its name, {name}: choose another for the community")
    graph = from_json((await session.status(trained)).graph)
    step, states = await committed(session, trained, graph, step)
    await check_states(session, trained, states)
    if states:  # find out whether the user may export, while that can still change the outcome
        await session.fetch(min(states.values(), key=lambda ref: ref.size_bytes), "")
    labels = await names.find(session, trained, graph)
    inherited = succession.inheritance(await history_of(session, trained), graph, step, wall_ms())
    inherited.ClearField("verdicts")  # they are the judgement of other trusted nodes
    mix, terms = (await with_withdrawals(session, original)).mix, original.terms
    access = original.access.shown()
    invitation = await communities.create(
        session, founder, name, check=terms.check, verifiers=terms.verifiers, private=False,
        terms=Changes(access=access, datasets=tuple(mix), weights=mix),
        why=f"fork of {original.name}", previous=sha256(original.charter.payload),
        origin=Origin(charter_id=original.community_id, network_id=trained.network_id, step=step),
    )  # fmt: skip
    try:
        needed = {*mix, graph.tokenizer}
        if missing := await copy_datasets(
            session, original.trusted, invitation["trusted"], lambda d: d.dataset_id in needed
        ):
            raise UnreachableError(f"it lacks {'; '.join(missing)}")
        fetch = {vnode: partial(session.fetch, ref, "") for vnode, ref in states.items()}
        copy = await submission.submit(
            session, graph, founder, fetch, step=step, inherited=inherited
        )
        if labels != NAMELESS:
            await names.keep(session, copy.network_id, founder, labels)
    except P2PNetError as error:
        raise RemoteError(
            f"this node has founded {name}, but cannot copy {trained.name} ({error}): restart it "
            f"with `p2pnet join --forget community LINK` of {original.name}, and fork again"
        ) from None
    if private:
        await _make_private(session, founder, invitation["charter"])
        invitation = await invitations.admit(session, lambda: founder)
    made = {"network_id": copy.network_id, "name": copy.name, "step": step}
    return invitation | {"community": name, "forked_from": original.community_id} | made


async def _make_private(session: Session, founder: KeyPair, charter_id: str) -> None:
    """Unlike a proposal, this seats nobody: the credits are those of the original's members."""
    state = await find_charter(session, charter_id)
    await publish(session, state.propose(founder, Changes(private=True), wall_ms()))
