"""What a network's log says of its hosts: who has lied, and who has contributed how much.

Everything follows from the log, so anybody can work it out again. Results are the dicts that the
command line prints; scripts depend on their keys.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pnet.base import keys
from p2pnet.client.inspection.describe import fields
from p2pnet.client.inspection.explain import VerifiedEntry
from p2pnet.errors import NotFoundError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.log.credits import credits as log_credits
from p2pnet.log.entries import quarantine_ends
from p2pnet.v1 import log_pb2, orchestrator_pb2


def quarantined(checked: Sequence[VerifiedEntry]) -> list[dict[str, Any]]:
    """The hosts that get no VNodes because they have lied, with the last step of that."""
    verdicts, step = _verdicts(checked)
    until = quarantine_ends(verdicts)
    return [
        {
            "peer_id": host,
            "step": max(it.step for it in verdicts if it.host == host),
            "until_step": until[host],
            "times": sum(it.host == host for it in verdicts),
        }
        for host in sorted(until)
        if step < until[host]
    ]


def lies(checked: Sequence[VerifiedEntry], peer_id: str) -> list[dict[str, Any]]:
    """All verdicts on a host: what it had stated differently from whom. Raises NotFoundError."""
    found = [it for it in _verdicts(checked)[0] if it.host == peer_id]
    if not found:
        raise NotFoundError(f"no verdict on {peer_id} counts: see `p2pnet quarantine list`")
    return [
        {"step": it.step, "witnesses": witnesses, "differs": names}
        for it in found
        for witnesses, names in [_differences(it)]
    ]


def _verdicts(checked: Sequence[VerifiedEntry]) -> tuple[list[log_pb2.Verdict], int]:
    """The verdicts that count, and the last committed step."""
    verdicts: list[log_pb2.Verdict] = []
    step = 0
    for each in checked:
        match each.entry.WhichOneof("what"):
            case "verdict" if not each.void:
                verdicts.append(each.entry.verdict)
            case "access" if not each.void:
                terms = log_pb2.AccessTerms.FromString(each.entry.access.terms.payload)
                verdicts = [it for it in verdicts if it.host not in terms.pardoned]
            case "commit" if not each.void:
                step = each.entry.commit.step
    return verdicts, step


def _differences(verdict: log_pb2.Verdict) -> tuple[list[str], list[str]]:
    """Who has stated something else than the host, and about which tensors."""
    if verdict.units:
        return [keys.peer_id_of(it.public_key) for it in verdict.units[1:]], ["its part of a round"]
    said = [
        (keys.peer_id_of(it.public_key), orchestrator_pb2.StepStatement.FromString(it.payload))
        for it in verdict.statements
    ]
    if not said:
        return [], []
    made = said[0][1].made
    names = {
        name
        for _, other in said[1:]
        for name, value in other.made.items()
        if made.get(name, value) != value
    }
    return [host for host, _ in said[1:]], sorted(names)


def credits(checked: Sequence[VerifiedEntry], graph: CompiledGraph) -> list[dict[str, Any]]:
    """What each host has computed in committed steps, the most first."""
    found = log_credits((each.entry for each in checked if not each.void), graph)
    found.sort(key=lambda it: (-it.flops_per_sample, it.peer_id))
    return [fields(it, "peer_id steps flops_per_sample stored_bytes") for it in found]
