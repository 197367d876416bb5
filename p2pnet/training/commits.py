"""Lists a network's retained commits, and reverts to one of them."""

from __future__ import annotations

import asyncio
from bisect import bisect
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import ask_each
from p2pnet.client import ownership
from p2pnet.client.connection import RetryBudget
from p2pnet.client.log_reading import history_of, rate_of, read_log
from p2pnet.client.networks import NetworkInfo, check_owner
from p2pnet.client.session import Session
from p2pnet.errors import NotFoundError, RemoteError, UnreachableError, UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.log.governed import governed
from p2pnet.log.history import History
from p2pnet.log.jobs import DONE, NO_TERMS, TrainingTerms, begun, sign_job
from p2pnet.storage.blob_store import BLOBS_BYTES_MAX, open_state, store_exists
from p2pnet.training import jobs
from p2pnet.v1 import log_pb2
from p2pnet.v1.common_pb2 import REFUSAL_CODE_NO_ACCESS, BlobRef
from p2pnet.v1.vnode_pb2 import BlobChunk, BlobGetRequest

HOLDER_TIMEOUT_S = 10.0
RATE_CHANGE_S = 30.0
REVERT_S = 120.0
States = Mapping[str, BlobRef]


async def kept(session: Session, network: NetworkInfo) -> list[dict[str, Any]]:
    """Returns the commits whose states are kept, as `p2pnet revert NAME --list --json` does."""
    history = await history_of(session, network)
    return [
        {
            "step": step,
            "feeder": commit.feeder or None,
            "loss": commit.loss if commit.samples else None,
            "run_start": commit == history.commits.run_start,
        }
        for step, commit in sorted(history.revertible.items())
        if history.commit is not None
    ]


async def revert(
    session: Session, network: NetworkInfo, owner: KeyPair, step: int | None = None
) -> int:
    """Reverts to an earlier commit, by default the one before the last. Returns its step.

    A training job that began after that commit is stopped, and its learning rate is restored.

    Raises:
        UsageError: `owner` is not the network's owner, or there is no such commit.
        NotFoundError: its states are not kept.
        RemoteError: there is no orchestrator, or the log cannot be written.
    """
    history = await history_of(session, network)
    check_owner(network, owner, "undo its commits", _for_governors(network.name, history))
    step = _chosen(network.name, history, step)
    states = history.revertible[step].states
    if lost := await lost_states(session, states, network.state_url):
        raise NotFoundError(
            f"no online peer has the state of {lost[0]} after step {step}: choose another step "
            f"of `p2pnet revert {network.name} --list`"
        )
    job = history.job
    if job is not None and job.end is None and step < job.begin.after_step:
        await jobs.stop(session, network, owner)
    await ownership.change_access(session, network, owner, {}, revert_to=step)
    graph = from_json((await session.status(network)).graph)
    then = rate_of(await _terms_then(session, network, step), graph)
    if then != rate_of(history.terms, graph):
        run = sign_job(owner, network.network_id, wall_ms(), run=log_pb2.JobBegin(lr=then))
        patience = RetryBudget(f"the orchestrator of {network.name}", RATE_CHANGE_S)
        # Hosts that are still loading the earlier commit would miss the new rate.
        while (state := (await session.status(network)).state) not in ("ready", "training"):
            await patience.wait(UnreachableError(f"it is {state}"))
        # This is refused until the feeder has noticed the revert.
        await patience.retry(lambda: jobs.write(session, network, run), UsageError)
    return step


async def undo_run(
    session: Session, network: NetworkInfo, user: KeyPair, after_step: int
) -> int | None:
    """Reverts to the start of the run that has trained the steps after `after_step`, and waits.

    Returns its step; None if it is not kept, or `user` is not the owner. Raises like `revert`.
    """
    history = await history_of(session, network)
    start, manifest = history.commits.run_start, history.parsed_manifest
    if (last := history.commit.step if history.commit else 0) <= after_step:
        return int(last)
    is_owner = manifest is not None and manifest.owner == user.public_key
    if start is None or start.step > after_step or not is_owner:
        return None
    step = await revert(session, network, user, int(start.step))
    patience = RetryBudget(f"the orchestrator of {network.name}", REVERT_S)
    while (status := await session.status(network)).committed_step > step:
        await patience.wait(UnreachableError(f"it is {status.state}"))
    return step


def _for_governors(name: str, history: History) -> str:
    """What governors can do instead of a revert; "" if the network has none."""
    if governed(history.access) is None:
        return ""
    return (
        f". Other governors can `p2pnet stop {name}`, and keep an earlier commit with "
        f"`p2pnet propose --release STEP --of {name}` or `p2pnet export {name} --step STEP`"
    )


async def _terms_then(session: Session, network: NetworkInfo, step: int) -> TrainingTerms:
    """Returns the learning rate and schedule at the time of the last commit of that step."""
    terms = then = NO_TERMS
    for each in await read_log(session, network):
        if each.void:
            continue
        if each.entry.HasField("job"):
            terms = terms.after(each.entry.job.terms)
        elif each.entry.HasField("commit") and each.entry.commit.step == step:
            then = terms
    return then


def logs_digest(graph: CompiledGraph) -> bool:
    """Whether a job's end has the model digest. Hashing a frozen base model would take long."""
    return not any(node.param_shapes and graph.is_frozen(node.id) for node in graph.nodes)


async def logged_digest(session: Session, network: NetworkInfo) -> str:
    """The model digest that a job which has just ended logged for the last commit; else "".

    Computing it again would download the whole model.

    Raises:
        RefusedError: this user may not read the weights (code NO_ACCESS).
    """
    status = await session.status(network)
    job = status.job
    # Without rounds, a run that is not in the log may have reached the same step after a revert.
    if job.end.state != DONE or not from_json(status.graph).rounds:
        return ""
    terms, commit = begun(job.begin), await session.commit(network)
    return job.end.model_digest if commit.step == terms.after_step + terms.steps else ""


async def lost_states(session: Session, states: States, state_url: str) -> list[str]:
    """Returns the VNodes whose states are unavailable. Downloads only the first chunk of each."""
    if state_url:
        if not store_exists(state_url):  # only the network's hosts can read it
            return []
        written = await asyncio.to_thread(open_state(state_url, BLOBS_BYTES_MAX).written_at)
        return [vnode for vnode, ref in states.items() if ref.digest.hex() not in written]

    async def is_available(vnode: str) -> bool:
        for holder in states[vnode].holders:
            with suppress(RemoteError):
                if await _holds(session, holder, states[vnode].digest):
                    return True
        return False

    available = await ask_each(states, is_available)
    return [vnode for vnode in states if not available.get(vnode)]


async def _holds(session: Session, holder: str, digest: bytes) -> bool:
    async with session.stream(holder, "Blob/Get", BlobChunk, timeout_s=HOLDER_TIMEOUT_S) as stream:
        await stream.write(BlobGetRequest(digest=digest))
        await stream.done_writing()
        first = await stream.read(timeout_s=HOLDER_TIMEOUT_S)
    return first is not None and first.refusal.code in (0, REFUSAL_CODE_NO_ACCESS)


def _chosen(name: str, history: History, wanted: int | None) -> int:
    """Returns the step to revert to. If `wanted` is not kept, the error names the nearest steps."""
    steps = history.earlier
    if not steps:
        raise UsageError(f"{name} has no earlier commit whose states are kept")
    if wanted is None:
        before = history.before
        return steps[-1] if before is None else int(before.step)
    if wanted in steps:
        return wanted
    here = 0 if history.commit is None else int(history.commit.step)
    if wanted >= here:
        raise UsageError(f"the last commit of {name} is of step {here}: choose an earlier one")
    after = bisect(steps, wanted)
    near = steps[max(0, after - 1) : after + 1]
    nearest = f"{'is' if len(near) == 1 else 'are'} {' and '.join(map(str, near))}"
    raise NotFoundError(f"no commit of step {wanted} of {name} is kept: the nearest {nearest}")
