"""Reads a network's log, and verifies its entries."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnet.base import keys
from p2pnet.base.progress_shell import timeouts_paused
from p2pnet.client.replicated_logs import find_logs, read_replicated_log
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.errors import ForgedError, MalformedError, NotFoundError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.entries import parse_entry
from p2pnet.log.history import History
from p2pnet.log.jobs import TrainingTerms
from p2pnet.log.timings import WHOLE_LOG_TIMEOUT_S
from p2pnet.v1 import common_pb2, control_pb2, log_pb2


@dataclass(frozen=True, slots=True)
class VerifiedEntry:
    """A verified entry. `signer` is "" if its signature is invalid; `void` is why it is ignored."""

    entry: log_pb2.LogEntry
    signer: str
    void: str


def check_log(
    network_id: str, entries: Sequence[common_pb2.Signed], history: History | None = None
) -> list[VerifiedEntry]:
    """Verifies entries in order, and stops after the first that cannot belong to this log.

    If an empty `history` is given, the entries are added to it.

    Raises:
        MalformedError: `network_id` is invalid, or an entry cannot be parsed.
    """
    history = history or History(network_id)
    checked: list[VerifiedEntry] = []
    for signed in entries:
        entry = parse_entry(signed)
        try:
            signer = keys.verify(keys.LOG_ENTRY, signed)
        except (ForgedError, MalformedError) as error:
            return [*checked, VerifiedEntry(entry, "", str(error))]
        try:
            void = history.add(signed)
        except (ForgedError, MalformedError) as error:
            return [*checked, VerifiedEntry(entry, signer, str(error))]
        if not checked and entry.HasField("checkpoint"):  # earlier entries were compacted
            checked = [
                VerifiedEntry(parse_entry(kept), keys.peer_id_of(kept.public_key), "")
                for kept in entry.checkpoint.entries
            ]
        checked.append(VerifiedEntry(entry, signer, void))
    return checked


async def read_log(session: Session, network: NetworkInfo) -> list[VerifiedEntry]:
    """Reads a network's log and verifies it with `check_log`; raises RemoteError."""
    return check_log(network.network_id, await entries_of(session, network))


async def entries_of(session: Session, network: NetworkInfo) -> list[common_pb2.Signed]:
    """Reads a network's raw log entries; raises RemoteError."""
    request = control_pb2.LogRequest(network_id=network.network_id)
    try:
        with timeouts_paused():
            return list((await session.ask_node(request, WHOLE_LOG_TIMEOUT_S)).entries)
    except NotFoundError:  # a stored network has no record in the DHT
        if (log := (await find_logs(session, network.network_id)).get(network.network_id)) is None:
            raise
        return (await read_replicated_log(session, log)).entries


async def history_of(session: Session, network: NetworkInfo) -> History:
    """Reads a network's log and returns the state that it results in; raises RemoteError."""
    history = History(network.network_id)
    for signed in await entries_of(session, network):
        history.add(signed)
    return history


async def is_committed_once(session: Session, network: NetworkInfo) -> bool:
    """Whether the log shows that no other weights had the step of its last commit.

    Only a claim undoes commits, so compaction hides none unless it has dropped a claim.
    """
    history = History(network.network_id)
    checked = check_log(network.network_id, await entries_of(session, network), history)
    if (last := history.commit) is None:
        return True
    entries = [each.entry for each in checked if not each.void]
    claims = {each.claim.term: each.claim for each in entries if each.HasField("claim")}
    if not any(each.HasField("checkpoint") for each in entries):
        return sum(each.commit.step == last.step for each in entries) == 1
    terms = range(1, last.term + 1)
    return all(term in claims and not claims[term].HasField("from_step") for term in terms)


async def states_after(
    session: Session, network: NetworkInfo, step: int
) -> Mapping[str, common_pb2.BlobRef]:
    """Returns the states that were committed at a step.

    Raises:
        NotFoundError: peers no longer keep them. The message lists the steps that they keep.
        RemoteError: the log cannot be read.
    """
    commits = (await history_of(session, network)).restorable
    if step not in commits:
        steps = ", ".join(map(str, sorted(commits))) or "none"
        raise NotFoundError(
            f"peers do not keep the weights of {network.name} after step {step}, but of: {steps}"
        )
    return commits[step].states


def rate_of(terms: TrainingTerms, graph: CompiledGraph) -> float:
    """Returns the base learning rate, before any schedule."""
    return float(terms.optimizer(graph.optimizer.config, 0)["lr"])
