"""How a run that a job trains, while the program follows it, resumes after an interruption."""

from __future__ import annotations

import hashlib
from collections.abc import Callable

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.training import jobs
from p2pnet.client.training.runs import Note
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.jobs import DONE, begun, schedule_of
from p2pnet.v1 import log_pb2


async def begin_or_resume(
    session: Session,
    network: NetworkInfo,
    key: KeyPair,
    note: Note,
    terms: log_pb2.JobBegin,
    samples: int,
    say: Callable[[str], object],
) -> int:
    """Has a job train what is left of a run; returns how many epochs earlier jobs have trained.

    If the same run was interrupted, its job may still go on, as after a crash. Otherwise a new job
    begins with the interrupted epoch: a job cannot begin within one.

    Raises:
        UsageError: as `training_jobs.begin`, or the interrupted run has a schedule.
    """
    what, noted = await _digest(session, terms), note.read()
    status = await session.status(network)
    graph = CompiledGraph.from_json(status.graph)
    in_epoch = jobs.steps_in_epoch(graph, samples, terms.batch_size)
    epochs = int(terms.epochs)
    last = begun(log_pb2.JobTerms.FromString(status.job.begin.payload))
    done = status.committed_step - noted.get("after_step", 0)
    is_interrupted = (
        noted.get("what") == what
        and status.job.begin.public_key == key.public_key
        and last.after_step + last.steps == noted["after_step"] + epochs * in_epoch
    )
    if is_interrupted and (not status.job.HasField("end") or status.job.end.state == DONE):
        say(f"the same run of {network.name} was interrupted or is under way: following its job")
        return epochs - int(last.epochs)
    epochs_done = done // in_epoch if is_interrupted and 0 < done < epochs * in_epoch else 0
    if epochs_done:
        if schedule_of(terms).changes:
            raise UsageError(
                f"a job cannot resume the schedule of the interrupted run of {network.name}: begin "
                "a new one from the present weights with --again"
            )
        say(f"{network.name} goes on after epoch {epochs_done} of a run that was interrupted")
    terms.epochs = epochs - epochs_done
    await jobs.begin(session, network, key, terms, samples)
    note.write(what, int(terms.after_step) - epochs_done * in_epoch)
    return int(epochs_done)


async def _digest(session: Session, terms: log_pb2.JobBegin) -> str:
    """What makes it the same run. The same samples get another id at each registration."""
    settings = log_pb2.JobBegin()
    settings.CopyFrom(terms)
    settings.dataset = settings.validation = ""
    found = hashlib.sha256(settings.SerializeToString(deterministic=True))
    for dataset_id in filter(None, (terms.dataset, terms.validation)):
        dataset, _ = await datasets.existing(session, dataset_id)
        found.update(b"".join(dataset.about.parts) + b"\0")
    return found.hexdigest()
