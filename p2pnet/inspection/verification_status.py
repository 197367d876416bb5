"""Says whether and how a network's training is verified, for `p2pnet status`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any

from p2pnet.base.text import counted, printable
from p2pnet.graph.community_presets import as_verified
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.settings import ALL, OFF
from p2pnet.log.governed import governed
from p2pnet.records.policy import Policy, policy_of
from p2pnet.v1.orchestrator_pb2 import StatusReply, VolunteersStatus

PEERS_LISTED_MAX = 20


def verification_json(reply: StatusReply, graph: CompiledGraph) -> dict[str, Any]:
    """The keys of `p2pnet status --json` on verification."""
    by = governed(reply.access)
    policy = policy_of(None if by is None else by.newest)
    graph = as_verified(policy, graph)
    able = policy.verifiers if graph.rounds else int(any(row.standby for row in reply.locations))
    verifiers = 0 if graph.check_mode == OFF else able
    how = _how(graph, policy, verifiers) if verifiers else _why_not(graph, policy)
    return {
        "community": policy.community_id or None,
        "check": graph.check_mode,
        "repeated": round(graph.repeated, 4),
        "verified": bool(verifiers),
        "verifiers": verifiers,
        "verification": how,
        "volunteers": _volunteers(reply.volunteers) if reply.HasField("volunteers") else None,
    }


def volunteer_lines(volunteers: Mapping[str, Any]) -> Iterator[str]:
    """The text of `p2pnet status` for its key `volunteers`."""
    trained, verified = volunteers["trained_samples"], volunteers["verified_samples"]
    if trained or verified:
        yield f"{trained} samples have counted, and {verified} were replayed to verify them"
    if volunteers["note"]:
        yield volunteers["note"]
    peers = volunteers["peers"]
    for row in peers[:PEERS_LISTED_MAX]:
        yield f"{row['standing']:16} {row['peer_id']}  {printable(row['why'])}".rstrip()
    rest = Counter(row["standing"] for row in peers[PEERS_LISTED_MAX:])
    if rest:
        yield f"--json lists the others: {', '.join(f'{n} {name}' for name, n in rest.items())}"


def _volunteers(status: VolunteersStatus) -> dict[str, Any]:
    peers = [
        {
            "peer_id": row.peer_id,
            "standing": row.standing,
            "why": row.why,
            "until_ms": row.until_ms or None,
        }
        for row in status.peers
    ]
    return {
        "check": status.check,
        "verifiers": status.verifiers,
        "trained_samples": status.trained_samples,
        "verified_samples": status.verified_samples,
        "note": status.note,
        "peers": peers,
    }


def _how(graph: CompiledGraph, policy: Policy, verifiers: int) -> str:
    share = "all" if graph.check_mode == ALL else f"at least {graph.repeated:.0%}"
    if not graph.rounds:
        return f"verified: another replica recomputes {share} of its steps"
    if not policy.trusted:
        return f"verified: another peer replays {share} of the updates in its rounds"
    how = (
        f"verified by the charter of {policy.name}: {counted(verifiers, 'other node')} must "
        f"reproduce {share} of the untrusted members' updates"
    )
    if policy.charter is not None and policy.terms.sample_registered:
        how += ", but of registered machines' only a tenth and those that look wrong"
    return how


def _why_not(graph: CompiledGraph, policy: Policy) -> str:
    if graph.check_mode != OFF:
        return "not verified at present: no second host has a replica"
    if policy.trusted:
        return (
            f"not verified: only the trusted nodes of {policy.name}, and hosts with a "
            "governor's credential, compute it"
        )
    if not graph.trainable:
        return "not verified: it is frozen, and inference is never verified"
    return "not verified: its hosts are believed, as it was submitted without --check"
