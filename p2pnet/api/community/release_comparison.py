"""Compares a proposed release with the current one or its base model, and with its job's best."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.base.tasks import cancellable
from p2pnet.base.waits import announce, working
from p2pnet.client.log_reading import history_of
from p2pnet.client.network_handle import Connected
from p2pnet.client.releases import find_release
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.migration.community_logs import networks_of
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiler import from_json
from p2pnet.log.frozen import frozen_states
from p2pnet.log.history import History
from p2pnet.log.jobs import GRPO
from p2pnet.log.scores import best_score, jobs_before, reward_job, score_of
from p2pnet.records.community import Community
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData
from p2pnet.training.evaluation import score_json
from p2pnet.training.jobs import with_reward
from p2pnet.training.quality.comparison_text import TASK_ROWS, reply_warnings
from p2pnet.training.quality.job_examples import JOBS_READ_MAX, datasets_taught
from p2pnet.training.tasks.held_out_comparison import compare_held_out
from p2pnet.v1.log_pb2 import Objective
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

NO_DATA = "neither was trained with --validate; name held-out data with --validate DATA"
_KEYS = "data", "samples", "candidate", "current", "base", "best", "worse", "problem", "replies"


async def compare(
    client: Connected,
    state: Governed,
    candidate: Release,
    refs: Sequence[str],
    earlier: Sequence[Release],
) -> dict[str, Any] | None:
    """Returns the `comparison` of `p2pnet propose --json`; None if there is nothing to compare.

    Without `refs` it uses the validation data of the candidate's job, or else of the current
    release's. A failure is only reported then, since a broken release must stay replaceable.
    If that job had a reward, both are scored by it; after DPO, both against its reference.
    Chat models are also compared by their replies, with the examples of the `earlier` releases.
    A task is compared by its whole replies on that data instead.

    Raises:
        UsageError, RemoteError: the candidate cannot be evaluated on `refs`.
        ForgedError: its weights are not the proposed ones.
    """
    row: dict[str, Any] = dict.fromkeys(_KEYS) | {"step": candidate.step, "worse_than": []}
    log = base = is_validated = None
    try:
        if (trained := await client.session.look_up(candidate.of, ended=True)) is not None:
            log = await history_of(client.session, trained)
        is_validated = log and any(job.validation for job in jobs_before(log, candidate.step))
        if log and state.release is None and state.community:
            base = await _base_of(client.session, state.community, log)
    except RemoteError as error:
        row["problem"] = str(error)
    if refs or (base and is_validated) or (state.release and state.community):
        row |= await _evaluated(client, state, candidate, base, refs)
    if other := state.release or base:
        try:
            if not await _is_only_task(client, state, candidate):
                _add_replies(row, state, await _replies(client, state, candidate, other, earlier))
            elif not row["samples"]:
                row["problem"] = row["problem"] or NO_DATA
        except (UsageError, RemoteError) as error:
            if row["problem"] in (None, NO_DATA):
                row["problem"] = str(error)
    if log is not None:
        _add_best(row, log, candidate, is_on_its_data=not refs)
    return row if row["candidate"] or row["replies"] or row["problem"] else None


async def _is_only_task(client: Connected, state: Governed, candidate: Release) -> bool:
    """Whether chatting does not matter. It does if a task's model would replace a chat model."""
    for release in filter(None, (candidate, state.release)):
        if not await _is_task(client, await _network_of(client, state, release)):
            return False
    return True


async def _is_task(client: Connected, info: NetworkInfo) -> bool:
    return (await AsyncNetwork(client, info)._data.names()).is_task


async def _replies(
    client: Connected,
    state: Governed,
    candidate: Release,
    other: Release | NetworkInfo,
    earlier: Sequence[Release],
) -> dict[str, Any] | None:
    """Compares the replies of two models; None unless the candidate can chat."""
    new = AsyncNetwork(client, await _network_of(client, state, candidate))
    tokenizer = await new.tokenizer()
    if not (tokenizer.writes and tokenizer.converses):
        return None
    announce(f"comparing the replies of {candidate.name} and {other.name}")
    found = await _network_of(client, state, other) if isinstance(other, Release) else other
    taught: list[str] = []
    for release in earlier[-JOBS_READ_MAX:]:
        taught += await datasets_taught(client.session, release.of, release.step)
    return await new._compare(AsyncNetwork(client, found), list(dict.fromkeys(taught)))


def _add_replies(row: dict[str, Any], state: Governed, replies: dict[str, Any] | None) -> None:
    if replies is None:
        return
    if task := row["replies"]:
        replies |= {TASK_ROWS: task[TASK_ROWS], "worse": task["worse"] + replies["worse"]}
    row["replies"] = replies
    if row["problem"] == NO_DATA:
        row["problem"] = None
    if replies["worse"]:
        row["worse_than"] = ["base" if state.release is None else "current"]
    if state.release is not None:
        row["worse"] = bool(row["worse_than"])


async def _evaluated(
    client: Connected,
    state: Governed,
    candidate: Release,
    base: NetworkInfo | None,
    refs: Sequence[str],
) -> dict[str, Any]:
    """Scores the candidate beside the current release or `base`. Returns keys of a comparison."""
    current = state.release
    row: dict[str, Any] = {}
    try:
        proposed = await _network_of(client, state, candidate)
        if refs:
            data = await cancellable(lambda: TrainingData(refs, held_out=True))
            row["data"] = " + ".join(refs)
            if await _is_task(client, proposed):  # both models get the columns that it remembers
                data = await AsyncNetwork(client, proposed)._data.open(data)
            terms = await _objective(client.session, candidate)
        else:
            releases = [candidate] if current is None else [candidate, current]
            data, row["data"], terms = await _validation_data(client.session, releases)
        new = await _evaluate(client, proposed, data, terms)
        is_task = bool(new["replies"]) and await _is_task(client, proposed)
    except (UsageError, RemoteError) as error:
        if refs or isinstance(error, ForgedError):
            raise
        return row | {"problem": str(error)}
    row |= {"samples": new["samples"], "candidate": _score(candidate.name, new)}
    role = "base" if current is None else "current"
    if (other := current or base) is None:
        return row
    try:
        found = await _network_of(client, state, other) if isinstance(other, Release) else other
        old = await _evaluate(client, found, data, terms)
    except (UsageError, RemoteError) as error:
        return row | {"problem": f"{other.name} cannot be evaluated: {error}"}
    row[role] = _score(other.name, old)
    if is_task and old["replies"] and old["replies"]["rows"] == new["replies"]["rows"]:
        row["replies"] = compare_held_out(
            candidate.name, new["replies"], other.name, old["replies"]
        )
    if "replies" in row and new["replies"]["right"] != old["replies"]["right"]:
        is_worse = bool(row["replies"]["worse"])
    elif old["answers"] != new["answers"]:
        return row | {"problem": "they divide the data into different tokens"}
    else:
        is_worse = not new["loss"] <= old["loss"]  # also if it is NaN
    row["worse_than"] = [role] if is_worse else []
    return row if current is None else row | {"worse": is_worse}


async def _base_of(session: Session, community: Community, log: History) -> NetworkInfo | None:
    """Finds the network whose weights an adapter was added to, by their digests."""
    assert log.genesis is not None
    graph = from_json(log.genesis.graph)
    if not adapters_of(graph):
        return None
    weights = {
        vnode: ref.digest
        for vnode, ref in log.genesis.states.items()
        if graph.is_frozen(vnode) and graph.node(vnode).param_shapes
    }
    for other in await networks_of(session, community):
        digests = {vnode: ref.digest for vnode, ref in frozen_states(other.genesis).items()}
        if weights and weights.items() <= digests.items():
            return await session.look_up(other.network_id)
    return None


def _add_best(
    row: dict[str, Any], log: History, candidate: Release, *, is_on_its_data: bool
) -> None:
    """Adds the best commit of the candidate's job to a comparison, if that has a lower loss."""
    job, best = log.job, best_score(log)
    if job is None or best is None or best.step == candidate.step:
        return
    if not job.begin.after_step < candidate.step <= job.last_step:
        return
    if job.begin.objective.has_earlier_rules:  # so its scores may be by different rules
        return
    assert log.genesis is not None
    graph = from_json(log.genesis.graph)
    own = row["candidate"] if is_on_its_data else None  # a stopped job's last commit has no score
    if (logged := score_of(log, candidate.step)) is not None:
        own = _score(candidate.name, with_reward(score_json(logged, graph), job.begin))
    if own is not None and not own["loss"] <= best.loss:
        row["candidate"] = row["candidate"] or own
        row["best"] = _score(graph.name, with_reward(score_json(best, graph), job.begin))
        row["worse_than"].append("best")


def warnings_of(comparison: Mapping[str, Any]) -> Iterator[str]:
    """Yields a sentence for each model that beats the candidate on held-out data."""
    new = comparison["candidate"]
    for role in comparison["worse_than"]:
        old = comparison[role]
        if role != "best" and (old is None or new["loss"] <= old["loss"]):
            continue  # only its replies are better
        figure = "reward" if "reward" in old else "loss"
        if role == "best":
            yield (
                f"{old['name']} scored better at step {old['step']} than {new['name']} does, with "
                f"a validation {figure} of {old[figure]:.4f}: `--release best` proposes that step"
            )
        else:
            other = "its base model" if role == "base" else "the current release"
            yield (
                f"{new['name']} is worse than {other} {old['name']}: its {figure} is "
                f"{new[figure]:.4f} instead of {old[figure]:.4f}"
            )


def warn_if_worse(comparison: dict[str, Any]) -> None:
    """What the Python API does with a comparison by default."""
    for warning in warnings_of(comparison):
        logger.warning("%s", warning)
    if replies := comparison["replies"]:
        for warning in reply_warnings(replies):
            logger.warning("%s", warning)


async def _objective(session: Session, release: Release) -> Objective:
    """That of the job which trained a release, if it has a reward and peers still know it."""
    with suppress(RemoteError):
        trained = await session.look_up(release.of, ended=True)
        if trained and (job := reward_job(await history_of(session, trained), release.step)):
            return job.objective
    return Objective()


async def _validation_data(
    session: Session, releases: Sequence[Release]
) -> tuple[TrainingData, str, Objective]:
    """The first validation data of these releases' jobs, a phrase for it, and its objective."""
    for release in releases:
        if (trained := await session.look_up(release.of, ended=True)) is None:
            continue
        jobs = jobs_before(await history_of(session, trained), release.step)
        if job := next((job for job in reversed(jobs) if job.validation), None):
            data = TrainingData(MEM_SCHEME + job.validation)
            data.read_for(job.objective)
            return data, f"the validation data of {trained.name}", job.objective
    raise NotFoundError(NO_DATA)


async def _network_of(client: Connected, state: Governed, release: Release) -> NetworkInfo:
    found = await find_release(client.session, release, state.community or SWARM_POLICY)
    if found is None:
        raise NotFoundError(f"no online peer has the release {release.name}")
    return replace(found, release=release)


async def _evaluate(
    client: Connected, info: NetworkInfo, data: TrainingData, terms: Objective
) -> dict[str, Any]:
    with working(f"scoring {info.name} on held-out data"):
        network = AsyncNetwork(client, info)
        if terms.kind != GRPO:
            return await network.evaluate(data, mistakes=0)
        from p2pnet.language.objectives.rewards import parse_reward

        parse_reward(terms.reward)  # a job's reward must not name a file of this machine
        reward = terms.reward.split("\n")
        return await network.evaluate(data, reward=reward, reply_length=terms.reply_tokens)


def _score(name: str, found: dict[str, Any]) -> dict[str, Any]:
    keys = "step", "loss", "accuracy", "reward"
    return {"name": name} | {key: found[key] for key in keys if key in found}
