"""Compares a proposed release with the current one or its base model, and with its job's best."""

from __future__ import annotations

import logging
from collections.abc import Sequence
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
from p2pnet.community.releases import release_verdict
from p2pnet.errors import ForgedError, NotFoundError, RemoteError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiler import from_json
from p2pnet.inspection.job_json import score_json, with_reward
from p2pnet.language.data.sources import program_rows
from p2pnet.log.frozen import frozen_states
from p2pnet.log.history import History
from p2pnet.log.jobs import GRPO
from p2pnet.log.scores import best_score, jobs_before, reward_job, score_of
from p2pnet.records.community import Community
from p2pnet.records.policy import SWARM_POLICY
from p2pnet.training.data.training_data import MEM_SCHEME, TrainingData
from p2pnet.training.evaluation import SampleLosses
from p2pnet.training.quality.chat_format import ChatFormat
from p2pnet.training.quality.comparison_text import CHAT, TASK_ROWS, reply_warnings, shows_nothing
from p2pnet.training.quality.job_examples import datasets_inherited, examples_in
from p2pnet.training.tasks.held_out_comparison import compare_held_out
from p2pnet.v1.log_pb2 import Objective
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

NO_DATA = "neither was trained with --validate; name held-out data with --validate DATA"
NOTHING_ASKED = (
    "no question could tell the two models apart; name held-out data with --validate DATA"
)
_KEYS = "data", "samples", "candidate", "current", "base", "best", "worse", "problem", "replies"


class _Networks:
    """The networks of a comparison. Each is found once, and so loads its tokenizer once."""

    def __init__(self, client: Connected, state: Governed) -> None:
        self.session, self._client, self._state = client.session, client, state
        self._found: dict[str, AsyncNetwork] = {}

    async def of(self, model: Release | NetworkInfo) -> AsyncNetwork:
        """Raises NotFoundError if no peer has a release."""
        if model.network_id not in self._found:
            info = await self._find(model) if isinstance(model, Release) else model
            self._found[model.network_id] = AsyncNetwork(self._client, info)
        return self._found[model.network_id]

    async def _find(self, release: Release) -> NetworkInfo:
        found = await find_release(self.session, release, self._state.community or SWARM_POLICY)
        if found is None:
            raise NotFoundError(f"no online peer has the release {release.name}")
        return replace(found, release=release)


async def compare(
    client: Connected,
    state: Governed,
    candidate: Release,
    refs: Sequence[str],
    earlier: Sequence[Release],
) -> dict[str, Any] | None:
    """Returns the `comparison` of `p2pnet propose --json`; None if there is nothing to compare.

    Without `refs` it uses the validation data of the candidate's job, or else of the current
    release's. A failure is then the comparison's `problem`, which a governor may override.
    If that job had a reward, both are scored by it; after DPO, both against its reference.
    Chat models are also compared by their replies, also with the examples of those `earlier`
    releases that the current one was trained from.
    A task is compared by its whole replies on that data instead.

    Raises:
        UsageError, RemoteError: the candidate cannot be evaluated on `refs`.
        ForgedError: its weights are not the proposed ones.
    """
    row: dict[str, Any] = dict.fromkeys(_KEYS) | {"step": candidate.step, "worse_than": []}
    row |= dict.fromkeys(("loss_rises_clearly", "stops_chatting"), False)
    networks, log, base, is_validated = _Networks(client, state), None, None, None
    try:
        if (trained := await client.session.look_up(candidate.of, ended=True)) is not None:
            log = await history_of(client.session, trained)
        is_validated = log and any(job.validation for job in jobs_before(log, candidate.step))
        if log and state.release is None and state.community:
            base = await _base_of(client.session, state.community, log)
    except RemoteError as error:
        row["problem"] = str(error)
    if refs or (base and is_validated) or state.release:
        row |= await _evaluated(networks, candidate, state.release, base, refs)
    if other := state.release or base:
        try:
            row["stops_chatting"] = await _stops_chatting(networks, candidate, state.release)
            if not await _is_only_task(networks, candidate, state.release):
                _add_replies(row, await _replies(networks, candidate, other, earlier))
            elif not row["samples"]:
                row["problem"] = row["problem"] or NO_DATA
        except (UsageError, RemoteError) as error:
            if row["problem"] in (None, NO_DATA):
                row["problem"] = str(error)
    _add_verdict(row, "base" if state.release is None else "current")
    if log is not None:
        _add_best(row, log, candidate, is_on_its_data=not refs)
    return row if row["candidate"] or row["replies"] or row["problem"] or row["worse"] else None


def _add_verdict(row: dict[str, Any], role: str) -> None:
    """`worse` has been the result on held-out data. It stays None unless something is known."""
    is_worse, replies = row["worse"], row["replies"]
    if row["stops_chatting"] or (replies and replies["worse"]):
        is_worse = True
    elif replies and is_worse is None:
        if shows_nothing(replies):
            row["problem"] = row["problem"] or NOTHING_ASKED
        else:
            is_worse = False
    row["worse_than"] = [role] if is_worse else []
    row["worse"] = is_worse if role == "current" else None
    row["clearly_worse"] = release_verdict.clear_reasons(row)


async def _stops_chatting(networks: _Networks, candidate: Release, current: Release | None) -> bool:
    async def chats(release: Release) -> bool:
        tokenizer = await (network := await networks.of(release)).tokenizer()
        return tokenizer.writes and tokenizer.converses and not await _is_task(network)

    return current is not None and not await chats(candidate) and await chats(current)


async def _is_only_task(networks: _Networks, candidate: Release, current: Release | None) -> bool:
    """Whether chatting does not matter. It does if a task's model would replace a chat model."""
    for release in filter(None, (candidate, current)):
        if not await _is_task(await networks.of(release)):
            return False
    return True


async def _is_task(network: AsyncNetwork) -> bool:
    return (await network._data.names()).is_task


async def _replies(
    networks: _Networks,
    candidate: Release,
    other: Release | NetworkInfo,
    earlier: Sequence[Release],
) -> dict[str, Any] | None:
    """Compares the replies of two models; None unless both can chat."""
    new = await networks.of(candidate)
    tokenizer = await new.tokenizer()
    if not (tokenizer.writes and tokenizer.converses):
        return None
    old, inherited = await networks.of(other), []
    if ChatFormat.of(tokenizer) is None or ChatFormat.of(await old.tokenizer()) is None:
        return None
    announce(f"comparing the replies of {candidate.name} and {other.name}")
    if isinstance(other, Release):
        inherited = await datasets_inherited(networks.session, other, earlier)
    return await new._compare(old, inherited)


def _add_replies(row: dict[str, Any], replies: dict[str, Any] | None) -> None:
    if replies is None:
        return
    if task := row["replies"]:
        replies |= {TASK_ROWS: task[TASK_ROWS], "worse": task["worse"] + replies["worse"]}
    if row["stops_chatting"]:
        replies["worse"].insert(0, CHAT)
    row["replies"] = replies
    if row["problem"] == NO_DATA:
        row["problem"] = None


async def _evaluated(
    networks: _Networks,
    candidate: Release,
    current: Release | None,
    base: NetworkInfo | None,
    refs: Sequence[str],
) -> dict[str, Any]:
    """Scores the candidate beside the current release or `base`. Returns keys of a comparison."""
    row: dict[str, Any] = {}
    try:
        proposed = await networks.of(candidate)
        if refs:
            data = await cancellable(lambda: TrainingData(refs, held_out=True))
            row["data"] = " + ".join(refs)
            if await _is_task(proposed):  # both models get the columns that it remembers
                data = await proposed._data.open(data)
            terms = await _objective(networks.session, candidate)
        else:
            releases = [candidate] if current is None else [candidate, current]
            data, row["data"], terms = await _validation_data(networks, releases)
        new = await _evaluate(proposed, data, terms)
        is_task = bool(new["replies"]) and await _is_task(proposed)
    except (UsageError, RemoteError) as error:
        if refs or isinstance(error, ForgedError):
            raise
        return row | {"problem": str(error)}
    row |= {"samples": new["samples"], "candidate": _score(candidate.name, new)}
    role = "base" if current is None else "current"
    if (other := current or base) is None:
        return row
    try:
        old = await _evaluate(await networks.of(other), data, terms)
    except (UsageError, RemoteError) as error:
        return row | {"problem": f"{other.name} cannot be evaluated: {error}"}
    row[role] = _score(other.name, old)
    if is_task and old["replies"] and old["replies"]["rows"] == new["replies"]["rows"]:
        row["replies"] = compare_held_out(
            candidate.name, new["replies"], other.name, old["replies"]
        )
    if old["losses"].keys() != new["losses"].keys():
        return row | _by_rows(row, {"problem": "they divide the data into different samples"})
    if old["answers"] != new["answers"]:
        if old["vocabulary"] == new["vocabulary"]:
            return row | _by_rows(row, {"problem": "one of them reads only a part of the data"})
        # The loss of a whole text does not depend on its tokens, so both count the candidate's.
        row[role]["loss"] *= old["answers"] / new["answers"]
    differences = [loss - old["losses"][number] for number, loss in new["losses"].items()]
    by_loss = {
        "worse": not new["loss"] <= row[role]["loss"],  # also if it is NaN
        "loss_rises_clearly": release_verdict.is_clear_rise(row[role], new, differences),
    }
    return row | _by_rows(row, by_loss)


def _by_rows(row: dict[str, Any], by_loss: dict[str, Any]) -> dict[str, Any]:
    """A task that has more rows right is better, whatever its loss, and one with fewer is worse."""
    counts = row["replies"][TASK_ROWS] if "replies" in row else None
    if counts is None or counts["after"] == counts["before"]:
        return by_loss
    return {"worse": False} if counts["after"] > counts["before"] else by_loss | {"worse": True}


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


def warn_if_worse(comparison: dict[str, Any]) -> None:
    """What the Python API does with a comparison by default."""
    for warning in release_verdict.warnings_of(comparison):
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
    networks: _Networks, releases: Sequence[Release]
) -> tuple[TrainingData, str, Objective]:
    """The first validation data of these releases' jobs, a phrase for it, and its objective."""
    session = networks.session
    for release in releases:
        if (trained := await session.look_up(release.of, ended=True)) is None:
            continue
        jobs = jobs_before(await history_of(session, trained), release.step)
        if job := next((job for job in reversed(jobs) if job.validation), None):
            data = TrainingData(MEM_SCHEME + job.validation)
            if not job.objective.kind:
                data = await _as_text(networks, job.validation, release, releases) or data
            data.read_for(job.objective)
            return data, f"the validation data of {trained.name}", job.objective
    raise NotFoundError(NO_DATA)


async def _as_text(
    networks: _Networks, dataset_id: str, own: Release, both: Sequence[Release]
) -> TrainingData | None:
    """The conversations in `own`'s tokens, if the other release has another vocabulary."""
    try:
        tokenizers = [await (await networks.of(release)).tokenizer() for release in both]
    except NotFoundError:  # its evaluation reports that
        return None
    if len({each.vocabulary_id for each in tokenizers}) == 1:
        return None
    if (chat := ChatFormat.of(tokenizers[both.index(own)])) is None:
        return None
    rows = [chat.messages(each) for each in await examples_in(networks.session, chat, [dataset_id])]
    return TrainingData("the validation data", program_rows(rows)) if rows else None


async def _evaluate(network: AsyncNetwork, data: TrainingData, terms: Objective) -> dict[str, Any]:
    """The result of `evaluate`, with each sample's loss and the model's vocabulary."""
    losses = SampleLosses()
    with working(f"scoring {network.name} on held-out data"):
        if terms.kind == GRPO:
            from p2pnet.language.objectives.rewards import parse_reward

            parse_reward(terms.reward)  # a job's reward must not name a file of this machine
            reward = terms.reward.split("\n")
            found = await network._evaluate(data, reward, terms.reply_tokens, losses=losses)
        else:
            found = await network._evaluate(data, losses=losses)
    return found | {"losses": losses, "vocabulary": (await network.tokenizer()).vocabulary_id}


def _score(name: str, found: dict[str, Any]) -> dict[str, Any]:
    keys = "step", "loss", "accuracy", "reward"
    return {"name": name} | {key: found[key] for key in keys if key in found}
