"""What a swarm chooses for a new network whose owner has not: its access and `check`. Sans-I/O.

They are compiled into the graph, and so signed. The defaults of `Settings` are those of stored
graphs, which omit them. A network that exists keeps what it has, so that a repeated submission
still finds it.
"""

from __future__ import annotations

from p2pnet.graph.settings import ALL, Settings
from p2pnet.records.access import ANYONE, EXPORT, OWNER, TRAIN, Access
from p2pnet.records.policy import Policy


def is_public_swarm(policy: Policy) -> bool:
    """Whether strangers host and orchestrate networks. In a public community they do neither."""
    return not (policy.is_private or policy.community_id)


def default_access(policy: Policy, existing: Settings | None = None) -> dict[str, object]:
    """The access lists that apply unless the owner gives others, in a spec's format."""
    if policy.community_id:
        return dict(policy.fixed_access)
    uses = (TRAIN, EXPORT) if is_public_swarm(policy) else (TRAIN,)
    return {use: OWNER if existing is None else getattr(existing.access, use) for use in uses}


def inherited_access(policy: Policy, original: Access) -> dict[str, object]:
    """The access lists of a network that is made from another: never wider than the defaults."""
    lists = original.shown()
    defaults = default_access(policy).items()
    return {**lists, **{use: who for use, who in defaults if lists[use] == ANYONE}}


def default_check(policy: Policy, existing: Settings | None = None) -> str:
    """The `check` of a network that is trained, unless the owner gives another; "" for none."""
    if not is_public_swarm(policy):
        return ""
    return ALL if existing is None else existing.check_mode


def spec_defaults(policy: Policy, existing: Settings | None = None) -> dict[str, object]:
    """The defaults as keys of a spec, for `load_spec`."""
    check = default_check(policy, existing)
    return {"access": default_access(policy, existing), **({"check": check} if check else {})}


def exempt_host(policy: Policy, owner_node: str, orchestrator: str) -> str:
    """The host whose results need no verification in a public swarm; "" in any other.

    An owner without a node relies on the orchestrator, which could skip verification anyway.
    """
    return (owner_node or orchestrator) if is_public_swarm(policy) else ""
