"""Derives quarantines and hosts' contributions from a network's log.

Anyone can recompute these from the log. The results are the dicts that the command line prints, and
scripts depend on their keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.base import keys
from p2pnet.client.log_reading import VerifiedEntry
from p2pnet.errors import NotFoundError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.inspection.describe import fields
from p2pnet.log.credits import credits as log_credits
from p2pnet.log.verdicts import quarantine_ends, unlifted
from p2pnet.v1 import log_pb2
from p2pnet.v1.orchestrator_pb2 import StepStatement, VolunteersStatus


def quarantined(log: Sequence[VerifiedEntry]) -> list[dict[str, Any]]:
    """The hosts in quarantine, each with the last step at which it was found faulty."""
    verdicts, step = _verdicts(log)
    until = quarantine_ends(verdicts)
    return [
        {
            "peer_id": host,
            "step": max(v.step for v in verdicts if v.host == host),
            "until_step": until[host],
            "times": sum(v.host == host for v in verdicts),
        }
        for host in sorted(until)
        if step < until[host]
    ]


def penalized(log: Sequence[VerifiedEntry], volunteers: VolunteersStatus) -> list[dict[str, Any]]:
    """Like `quarantined`, for a community, whose quarantines last a time and cover all networks."""
    steps = {verdict.host: verdict.step for verdict in _verdicts(log)[0]}
    return [
        {"step": steps.get(row.peer_id), "until_step": None} | fields(row, "peer_id times until_ms")
        for row in sorted(volunteers.peers, key=lambda row: row.peer_id)
        if row.times
    ]


def lies(log: Sequence[VerifiedEntry], peer_id: str) -> list[dict[str, Any]]:
    """All verdicts against a host, with witnesses and tensors. Raises NotFoundError."""
    found = [v for v in _verdicts(log)[0] if v.host == peer_id]
    if not found:
        raise NotFoundError(f"no verdict against {peer_id}: see `p2pnet quarantine list`")
    return [
        {"step": verdict.step, "witnesses": witnesses, "differs": names}
        for verdict in found
        for witnesses, names in [_differences(verdict)]
    ]


def _verdicts(log: Sequence[VerifiedEntry]) -> tuple[list[log_pb2.Verdict], int]:
    """The verdicts that are valid and neither pardoned nor lifted, and the last committed step."""
    verdicts: list[log_pb2.Verdict] = []
    step = 0
    for each in log:
        match each.entry.WhichOneof("what"):
            case "verdict" if not each.void:
                verdicts.append(each.entry.verdict)
            case "access" if not each.void:
                terms = log_pb2.AccessTerms.FromString(each.entry.access.terms.payload)
                verdicts = [v for v in verdicts if v.host not in terms.pardoned]
            case "commit" if not each.void:
                step = each.entry.commit.step
    return unlifted(verdicts), step


def _differences(verdict: log_pb2.Verdict) -> tuple[list[str], list[str]]:
    """A verdict's witnesses, and the tensors on which they contradict the host."""
    if verdict.reports:
        return [keys.peer_id_of(u.public_key) for u in verdict.reports[1:]], ["its part of a round"]
    if not verdict.statements:
        return [], []
    made, *others = (StepStatement.FromString(each.payload).made for each in verdict.statements)
    names = {
        name for other in others for name in other if name in made and made[name] != other[name]
    }
    return [keys.peer_id_of(each.public_key) for each in verdict.statements[1:]], sorted(names)


def credits(log: Sequence[VerifiedEntry], graph: CompiledGraph) -> list[dict[str, Any]]:
    """Each host's work in committed steps, largest first."""
    found = log_credits((each.entry for each in log if not each.void), graph)
    found.sort(key=lambda row: (-row.flops_per_sample, row.peer_id))
    names = "peer_id steps flops_per_sample stored_bytes"
    if any(row.updates for row in found):
        names += " updates samples replays"
    return [fields(row, names) for row in found]
