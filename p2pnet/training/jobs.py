"""Starts and stops detached training jobs, and reports their status."""

from __future__ import annotations

import dataclasses
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any, Literal, TypedDict, Unpack

from p2pnet import wiring
from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import KeyPair
from p2pnet.base.tasks import ask_each
from p2pnet.client import datasets
from p2pnet.client.connection import CALL_TIMEOUT_S, check_admitted, no_trusted_error
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.client.network_lookup import describe
from p2pnet.client.networks import access_of
from p2pnet.client.participation import participation
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.trusted_needs import check_trusted_can_train, why_disk_is_short
from p2pnet.data.batching import batching_of
from p2pnet.data.datasets import steps_of
from p2pnet.data.job_packs import job_pack_tokens, longest_in, trained_datasets
from p2pnet.data.stored_records import holds_records
from p2pnet.errors import P2PNetError, RefusedError, UnreachableError, UsageError, reraised
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.lr_schedule import CONSTANT, parse_schedule, usual_schedule
from p2pnet.graph.settings import USUAL_BATCH
from p2pnet.graph.swarm_defaults import is_public_swarm
from p2pnet.graph.training_mode import mode_of
from p2pnet.inspection.job_json import job_json
from p2pnet.log.jobs import (
    DPO,
    GRPO,
    REHEARSED_PER_STEP_MAX,
    RETAINED_MAX,
    STOPPED,
    begun,
    datasets_of,
    needs_reference,
    sign_end,
    sign_job,
)
from p2pnet.log.timings import APPEND_TIMEOUT_S
from p2pnet.records.datasets import OpenDataset
from p2pnet.records.readers import may_read_dataset, who_reads_dataset
from p2pnet.training.job_memory import check_job_fits, job_memory_bytes
from p2pnet.training.job_queue import earlier_failure
from p2pnet.training.recipe import CONTINUED_WARMUP
from p2pnet.training.small_jobs import AUTOMATIC, warn_if_small
from p2pnet.training.strategy_choice import strategy_of
from p2pnet.v1 import common_pb2, log_pb2, orchestrator_pb2, vnode_pb2

logger = logging.getLogger(__name__)

APPLY_CHARTER: wiring.Hook[Callable[[Session, KeyPair, NetworkInfo, str], Awaitable[object]]] = (
    wiring.Hook("apply charter")
)


def steps_in_epoch(graph: CompiledGraph, samples: int, batch_size: int) -> int:
    """Returns the number of batches per epoch. Raises UsageError for an unusable batch size."""
    size = min(batch_size, samples)
    least = batching_of(graph).smallest_batch(size)
    if size < least:
        cause = "the data has" if samples < least else "the batch size is"
        each = "a sample" if graph.batch_min == 1 else f"{graph.batch_min} samples"
        raise UsageError(
            f"there is nothing to train on: a batch of {graph.name} needs {each} for each of its "
            f"micro_batches, so at least {least}, but {cause} {size}"
        )
    if size > mode_of(graph).batch_max and not strategy_of(graph).hosts_read_data:
        raise UsageError(
            f"a batch of {graph.name} has at most {graph.batch_max} samples, for which hosts "
            f"reserve memory: use a smaller batch size than {batch_size}"
        )
    return steps_of(samples, batch_size, least)


class ObjectiveOptions(TypedDict, total=False):
    """The keyword arguments that choose a language model's objective."""

    objective: str | None
    beta: float | None
    reward: str | Sequence[str] | None
    group_size: int | None
    temperature: float | None
    reply_length: int | None


class TrainingOptions(ObjectiveOptions, total=False):
    """The keyword arguments that `AsyncNetwork.train` and `begin_job` share."""

    batch_size: int | None
    seed: int | None
    schedule: str | None
    warmup: int | None
    validation: Any
    validate_every: int | None
    keep: str
    stop_after: int | None
    rehearsal: int | Literal["auto"]


class JobOptions(TrainingOptions, total=False):
    """The keyword arguments of `AsyncNetwork.begin_job`."""

    epochs: int | Literal["auto"]
    lr: float | None


def terms_of(**options: Unpack[JobOptions]) -> log_pb2.JobBegin:
    """Converts training options to a job's terms, without data. Raises SpecError or UsageError."""
    from p2pnet.language.objectives.terms import objective_terms

    for name in options:
        if name not in JobOptions.__annotations__:
            known = ", ".join(["epochs", "lr", *TrainingOptions.__annotations__])
            raise UsageError(f"training has no option {name!r}: it has {known}")
    schedule = options.get("schedule")
    rates = parse_schedule(CONSTANT if schedule is None else schedule, options.get("warmup") or 0)
    has_validation = options.get("validation") is not None
    batch_size, lr, keep = options.get("batch_size"), options.get("lr"), options.get("keep", "")
    epochs, rehearsal = options.get("epochs", 1), options.get("rehearsal", 0)
    try:
        terms = log_pb2.JobBegin(
            epochs=1 if epochs == AUTOMATIC else epochs,
            batch_size=USUAL_BATCH if batch_size is None else batch_size,
            seed=options.get("seed"),
            validate_every=options.get("validate_every"),
            stop_after=options.get("stop_after"),
        )
        if rates.changes:
            terms.schedule.CopyFrom(log_pb2.Schedule(**dataclasses.asdict(rates)))
    except ValueError:  # from protobuf
        raise UsageError(
            "epochs, steps and the seed must be 0 or more, and not so large: use fewer digits"
        ) from None
    if lr is not None:
        if not 0 <= lr < math.inf:
            raise UsageError(f"a learning rate is a number of at least 0, not {lr}")
        terms.lr = lr
    what, _, count = keep.partition(":")
    if what == "last" and count.isdecimal() and 1 <= int(count) <= RETAINED_MAX:
        terms.keep_last = int(count)
    elif keep == "best" and has_validation:
        terms.keep_best = True
    elif keep:
        raise UsageError(
            f"keep must be `best`, which needs validation data, or last:1 to "
            f"last:{RETAINED_MAX}, not {keep!r}"
        )
    if (terms.validate_every or terms.stop_after) and not has_validation:
        raise UsageError("validate_every and stop_after need validation data")
    given = {name: options.get(name) for name in ObjectiveOptions.__annotations__}
    if given := {name: value for name, value in given.items() if value not in (None, ())}:
        terms.objective.CopyFrom(objective_terms(given))
    if rehearsal not in (0, AUTOMATIC):
        if type(rehearsal) is not int or not 0 < rehearsal <= REHEARSED_PER_STEP_MAX:
            raise UsageError(
                f"rehearsal is `auto`, or 0 to {REHEARSED_PER_STEP_MAX} conversations a step, not "
                f"{rehearsal!r}"
            )
        if given:
            raise UsageError("--rehearsal is for conversations: leave out it or --objective")
        terms.rehearsal.per_step = rehearsal
    return terms


def preset_schedule(
    graph: CompiledGraph, terms: log_pb2.JobBegin, samples: int, options: TrainingOptions
) -> None:
    """Gives a language model's job in rounds its default schedule, unless it names one."""
    if graph.has_usual_schedule and options.get("schedule") is None:
        steps = terms.epochs * steps_in_epoch(graph, samples, terms.batch_size)
        if (warmup := options.get("warmup")) is None and terms.rehearsal.keeps_base:
            warmup = CONTINUED_WARMUP
        usual = usual_schedule(steps, warmup)
        terms.schedule.CopyFrom(log_pb2.Schedule(**dataclasses.asdict(usual)))


def warn_of_long_warmup(terms: log_pb2.JobBegin) -> None:
    """Logs a warning if a job or run ends before it reaches its learning rate."""
    if terms.schedule.warmup > terms.steps > 0:
        logger.warning(
            "the warm-up has %d steps but the training only %d, so it never reaches its learning "
            "rate: lower --warmup", terms.schedule.warmup, terms.steps,
        )  # fmt: skip


def reward_terms(reward: str | Sequence[str] | None, length: int | None) -> log_pb2.Objective:
    """The objective by which data is read and replies are scored; empty without a reward."""
    if length is not None and not reward:
        raise UsageError("--reply-length needs --reward")
    return terms_of(
        objective=GRPO if reward else None, reward=reward, reply_length=length
    ).objective


def begin_timeout_s(terms: log_pb2.JobBegin) -> float:
    """How long `begin` may take. Asking the starting model has a deadline for each sample."""
    is_scored = terms.objective.kind == GRPO or (terms.objective.kind == DPO and terms.validation)
    return math.inf if is_scored or terms.HasField("rehearsal") else CALL_TIMEOUT_S


async def begin(
    session: Session, network: NetworkInfo, key: KeyPair, terms: log_pb2.JobBegin, samples: int
) -> int:
    """Starts a detached job on a stored dataset. Returns its number of steps.

    Raises:
        UsageError: another job is training the network, or this user lacks permission.
        RemoteError: there is no orchestrator, or the log cannot be written.
    """
    from p2pnet.training.objective_validation import score_reference, score_start
    from p2pnet.training.quality.rehearsal_data import rehearsal_dataset

    status = await session.status(network)
    graph = from_json(status.graph)
    community = await session.community() if adapters_of(graph) else None
    if community is not None and community.mix.keys() != {*access_of(status, graph).datasets}:
        # The mix has changed while the adapter was stored.
        await APPLY_CHARTER.load()(session, key, network, community.community_id)
        status = await session.status(network)
    access = access_of(status, graph)
    if not access.in_community:
        terms.dataset = await _as_listed(session, terms.dataset, access.datasets)
    in_epoch = steps_in_epoch(graph, samples, terms.batch_size)
    terms.after_step, terms.steps = status.committed_step - terms.done, in_epoch * terms.epochs
    if graph.is_packed and graph.rounds:  # where an epoch's last batch is filled up
        terms.batch_size = min(terms.batch_size, samples)
    if terms.validation:
        terms.validate_every = terms.validate_every or in_epoch
        terms.keep_best = True
    found: dict[str, OpenDataset] = {}  # each lookup delays the job

    async def look_up(dataset_id: str) -> OpenDataset:
        if dataset_id not in found:
            found[dataset_id], _ = await datasets.existing(session, dataset_id)
        return found[dataset_id]

    async def pack_tokens() -> int:
        if not (graph.is_packed and graph.rounds):
            return 0
        trained = [(await look_up(each)).about for each in trained_datasets(terms)]
        return job_pack_tokens(graph, terms, longest_in(trained))

    if is_public_swarm(policy := await session.policy()):
        for dataset in [await look_up(each) for each in datasets_of(terms)]:
            if not may_read_dataset(policy, dataset, (key.peer_id,)):  # nor may the job's machines
                raise UsageError(who_reads_dataset(policy, dataset))
    await check_job_fits(session, status, graph, terms, await pack_tokens())
    if access.in_community and graph.rounds:
        await _check_community(session, status, graph, terms, await pack_tokens())
    if terms.done and needs_reference(terms) and terms.after_step not in status.job.kept:
        raise UsageError(
            f"{network.name} no longer has the weights from the start of the interrupted run, "
            f"which {terms.objective.kind or 'rehearsal'} compares with: start a new run from the "
            "current weights with --again"
        )
    if terms.objective.kind == DPO:
        await score_reference(session, network, status, terms)
    elif terms.objective.kind == GRPO:
        await score_start(session, network, status, terms)
    if terms.HasField("rehearsal"):
        terms.rehearsal.dataset = await rehearsal_dataset(session, network, key, terms)
        await check_job_fits(session, status, graph, terms, await pack_tokens())  # maybe longer now
    if access.in_community:
        used = dict.fromkeys(datasets_of(terms))
        unlisted = [await look_up(n) for n in used if n not in access.datasets]
        del terms.descriptors[:]
        terms.descriptors.extend(dataset.signed for dataset in unlisted)
    await write(session, network, sign_job(key, network.network_id, wall_ms(), begin=terms))
    warn_of_long_warmup(terms)
    if access.in_community and not terms.HasField("objective"):
        warn_if_small(graph, terms, is_first=not status.HasField("job"))
    return int(terms.steps)


async def _check_community(
    session: Session,
    status: orchestrator_pb2.StatusReply,
    graph: CompiledGraph,
    terms: log_pb2.JobBegin,
    tokens: int,
) -> None:
    """Raises UsageError if a job cannot fit on the trusted nodes, and says who is left out."""
    from p2pnet.rounds.planning.forecast import trainer_slots

    memory_bytes = job_memory_bytes(graph, terms, tokens, aggregates=True)
    await check_trusted_can_train(session, graph.name, memory_bytes)
    # About half of the machines train, while the others verify.
    trainers = len(await session.hosting_member_records()) // 2 + 1
    trainers = min(trainers, trainer_slots(graph, terms))
    is_seeded = not terms.after_step and all(map(graph.is_frozen, status.states))
    keeps_start = needs_reference(terms) or not is_seeded
    kept = terms.keep_best + max(0, terms.keep_last - graph.keep) + keeps_start
    digests = [ref.digest for ref in status.states.values()]
    stored = vnode_pb2.RoomRequest(network_id=status.network_id, digests=digests)
    if why := await why_disk_is_short(session, graph, stored, trainers, kept):
        raise UsageError(why)
    memory_bytes = job_memory_bytes(graph, terms, tokens, aggregates=False)
    for warning in (await participation(session, memory_bytes))["warnings"]:
        logger.warning("%s", warning)


async def _as_listed(session: Session, dataset_id: str, listed: Sequence[str]) -> str:
    """Returns the id under which a charter lists the same samples. Each upload gets a new id."""
    if not listed or dataset_id in listed:
        return dataset_id
    given = (await datasets.existing(session, dataset_id))[0].about
    untokenized = ""
    for listed_id in listed:
        other = await datasets.find(session, listed_id)
        if other and (other.about.shards, other.about.columns) == (given.shards, given.columns):
            return listed_id
        if other and holds_records(other.about):
            untokenized = other.about.name or listed_id
    if untokenized:
        raise UsageError(
            f"the charter does not list these samples; it lists {untokenized} as conversations, "
            f"but hosts read tokens: run `p2pnet data register NEW {untokenized} --model NETWORK`, "
            "and propose a charter that lists NEW"
        )
    return dataset_id


async def stop(session: Session, network: NetworkInfo, key: KeyPair) -> None:
    """Stops a network's job, and keeps the steps trained so far. Raises as `begin`."""
    start, end = (await session.status(network)).job.begin, log_pb2.JobEnd(state=STOPPED)
    await write(session, network, sign_end(key, network.network_id, wall_ms(), start, end))


async def all_jobs(session: Session) -> list[dict[str, Any]]:
    """Returns the last job of each network that the swarm's members host.

    Raises:
        UnreachableError: no job was found, but a community's trusted nodes, or the orchestrator of
            a network, did not answer.
    """
    silent: list[str] = []

    async def job(name: str) -> dict[str, Any] | None:
        try:
            found = await session.look_up(name)
            return (
                None if found is None else await describe_job(session, await session.status(found))
            )
        except P2PNetError as error:  # it has no orchestrator now, or was just cancelled
            if isinstance(error, UnreachableError):
                silent.append(name)
            return None

    names = {str(row["network_id"]): row["name"] for row in await session.networks()}
    rows = [row for row in (await ask_each(list(names), job)).values() if row is not None]
    if not names:
        (policy := await session.policy()).check_found()
        if policy.trusted and not await ask_each(policy.trusted, partial(describe, session)):
            await check_admitted(session, policy)
            raise no_trusted_error(policy)
    if silent:
        why = f"the orchestrator of {', '.join(names[each] for each in silent)} does not answer"
        if not rows:
            raise UnreachableError(f"{why}, so there may be jobs: try again in a minute")
        logger.warning("%s, so there may be more jobs", why)
    return rows


async def append(network: NetworkHandle, **statement: Any) -> None:
    """Signs a job statement (see `sign_job`) with the user's key, and appends it to the log."""
    signed = sign_job(network.owner(), network.info.network_id, wall_ms(), **statement)
    await write(network.session, network.info, signed)


async def write(session: Session, network: NetworkInfo, terms: common_pb2.Signed) -> None:
    """Asks the orchestrator to append a signed job statement to the network's log."""
    with reraised(RefusedError, as_=UsageError, prefix=network.name):
        await session.ask(
            network, orchestrator_pb2.JobRequest(terms=terms), timeout_s=APPEND_TIMEOUT_S
        )


async def describe_job(
    session: Session, status: orchestrator_pb2.StatusReply
) -> dict[str, Any] | None:
    """Like `job_json`, and for a job that was queued also what became of the earlier one."""
    row = job_json(status)
    if row is not None and "after" in row:
        row["earlier_failure"] = await earlier_failure(session, begun(status.job.begin))
    return row
