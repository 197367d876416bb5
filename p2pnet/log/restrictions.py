"""Rules that block new log entries, although such entries are valid once decided. Sans-I/O.

A frozen network is never trained, and a network whose charter lists datasets is trained only by
jobs on those datasets; in a community, also on those that a governor registered.

Stored logs may break either rule, and must still open. So the rules apply when an entry is proposed
and accepted, not when it is read. Weights that such an entry gave a frozen network are never used:
see `History.states`.
"""

from __future__ import annotations

from p2pnet.base.keys import peer_id_of
from p2pnet.errors import ForgedError
from p2pnet.log.entries import access_in
from p2pnet.log.frozen import is_frozen, with_frozen
from p2pnet.log.history import History, check_entry
from p2pnet.log.jobs import begun
from p2pnet.records.access import Access
from p2pnet.records.datasets import dataset_id_of
from p2pnet.v1 import common_pb2, log_pb2


def check_new_entry(signed: common_pb2.Signed, history: History) -> log_pb2.LogEntry:
    """As `check_entry`; also raises ForgedError for an entry that may not be added."""
    entry = check_entry(signed, history)
    if why := why_refused(entry, history):
        raise ForgedError(why)
    return entry


def why_refused(entry: log_pb2.LogEntry, history: History) -> str:
    """Why an otherwise valid entry may not be added; "" if it may."""
    if not (entry.HasField("commit") or entry.HasField("job")):
        return ""
    return _why_frozen(entry, history) or _why_unlisted(entry, history)


def _why_frozen(entry: log_pb2.LogEntry, history: History) -> str:
    genesis, states = history.genesis, entry.commit.states
    if genesis is None or not is_frozen(genesis):
        return ""
    # Its only commit just adds holders of the same states.
    is_same = entry.commit.step == genesis.step and with_frozen(states, genesis.states) is states
    if entry.HasField("commit") and is_same:
        return ""
    return "the network is frozen: it keeps the weights that it was submitted with"


def _why_unlisted(entry: log_pb2.LogEntry, history: History) -> str:
    access = Access() if history.access is None else access_in(history.access)
    name = "" if history.parsed_manifest is None else history.parsed_manifest.name
    if entry.HasField("job"):
        begin = begun(entry.job.terms)
        return why_data_denied(access, name, begin) if begin.steps else ""
    job, step = history.job, entry.commit.step
    if step <= (history.genesis.step if history.genesis else 0):  # the initial weights
        return ""
    # Steps that a job had already decided are committed after it is stopped.
    by_job = job is not None and step <= job.last_step and not job.is_done
    return why_data_denied(access, name, job.begin if job is not None and by_job else None)


def why_data_denied(access: Access, name: str, job: log_pb2.JobBegin | None) -> str:
    """Why network `name` may not be trained on a verified job's data; "" if it may.

    None stands for a caller's own batches. A community also restricts the validation data, by
    which its releases are chosen.
    """
    if job is None:
        return access.why_dataset_denied(name)
    owners = {dataset_id_of(signed): peer_id_of(signed.public_key) for signed in job.descriptors}
    used = [job.dataset, *([job.validation] if job.validation and access.in_community else [])]
    if job.HasField("rehearsal"):
        used.append(job.rehearsal.dataset)
    reasons = (access.why_dataset_denied(name, each, owners.get(each, "")) for each in used)
    return next(filter(None, reasons), "")
