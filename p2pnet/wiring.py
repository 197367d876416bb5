"""The few places where a package loads code from a layer above it, at first use.

A `Slot` chooses among roles, strategies or commands by name, and a `Hook` has one implementation.
So a node loads only what it uses, and the light install runs without the libraries of the rest.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pkgutil import resolve_name
from typing import Generic, TypeVar, cast

T = TypeVar("T")

#: As "module:attribute".
HOOKS: Mapping[str, str] = {
    "bootstrap lookup": "p2pnet.hivemind.bootstrap:look_up",
    "apply patch": "p2pnet.language.export.lora_merge:apply_patch",
    "remote layers": "p2pnet.hivemind.remote_stages:RemoteStages",
    "round forecast": "p2pnet.rounds.planning.forecast:forecast",
    "apply charter": "p2pnet.community.charters.governed_networks:apply",
    "round worker": "p2pnet.rounds.worker:DilocoWorker",
    "fault injector": "p2pnet.demo.faults:Faults",
    "result comparison": "p2pnet.verification.comparison_shell:Comparison",
    "verifier": "p2pnet.verification.verifier_shell:NodeVerifier",
}

#: For each slot, its implementations by name, as "module:attribute".
TABLE: Mapping[str, Mapping[str, str]] = {
    # What a node does for its peers and its user, in the order in which the roles are created.
    "node role": {
        "peers": "p2pnet.storage.peers_role:PeersRole",
        "log replica": "p2pnet.log.role:LogRole",
        "storage": "p2pnet.storage.role:StorageRole",
        "release deltas": "p2pnet.community.releases.release_deltas:ReleaseDeltaRole",
        "gateways": "p2pnet.hivemind.role:GatewayRole",
        "host": "p2pnet.vnode.hosting.role:HostRole",
        "orchestrator": "p2pnet.orchestrator.role:OrchestratorRole",
        "drain": "p2pnet.vnode.hosting.role:DrainRole",
        "job feeder": "p2pnet.training.job_role:JobFeederRole",
        "trace": "p2pnet.inspection.trace_role:TraceRole",
        "publisher": "p2pnet.community.policies.service_policy:PublisherRole",
        "api": "p2pnet.http_api.in_node:ApiRole",
        "dashboard": "p2pnet.cli.node.dashboard_role:DashboardRole",
    },
    # Training, by strategy: the orchestrator's side.
    "training strategy": {
        "synchronous": "p2pnet.orchestrator.training.synchronous:SynchronousTraining",
        "diloco": "p2pnet.rounds.swarm.coordinator:DilocoTraining",
        "community": "p2pnet.rounds.community.orchestrator.coordinator:CommunityTraining",
    },
    # Which networks a node hosts.
    "host policy": {
        "service": "p2pnet.community.policies.service_policy:restrict_to",
        "community": "p2pnet.community.policies.community_policy:join_community",
    },
    # Subcommands of `p2pnet`.
    "command": {
        "join": "p2pnet.cli.node.join:join",
        "members": "p2pnet.cli.queries:members",
        "networks": "p2pnet.cli.queries:list_networks",
        "plan": "p2pnet.cli.plan:plan",
        "submit": "p2pnet.cli.networks:submit",
        "whereis": "p2pnet.cli.queries:whereis",
        "status": "p2pnet.cli.status:status",
        "dashboard": "p2pnet.cli.dashboard.dashboard:dashboard",
        "top": "p2pnet.cli.dashboard.top:top",
        "explain": "p2pnet.cli.explain:explain",
        "events": "p2pnet.cli.events:events",
        "trace": "p2pnet.cli.events:trace",
        "train": "p2pnet.cli.training:train",
        "evaluate": "p2pnet.cli.evaluate:evaluate",
        "infer": "p2pnet.cli.infer:infer",
        "generate": "p2pnet.cli.language.generate:generate",
        "import": "p2pnet.cli.language.import_model:import_model",
        "chat": "p2pnet.cli.language.chat:chat",
        "api": "p2pnet.cli.language.api:api",
        "merge": "p2pnet.cli.language.merge:merge",
        "serve": "p2pnet.cli.serve:serve",
        "export": "p2pnet.cli.networks:export",
        "audit": "p2pnet.cli.audit:audit",
        "jobs": "p2pnet.cli.jobs:jobs",
        "attach": "p2pnet.cli.jobs:attach",
        "stop": "p2pnet.cli.jobs:stop",
        "data": "p2pnet.cli.data:data",
        "state": "p2pnet.cli.state:state",
        "revert": "p2pnet.cli.networks:revert",
        "access": "p2pnet.cli.networks:access",
        "ticket": "p2pnet.cli.ticket:ticket",
        "credits": "p2pnet.cli.community.credits:credits",
        "quarantine": "p2pnet.cli.quarantine:quarantine",
        "trust": "p2pnet.cli.trust:trust",
        "community": "p2pnet.cli.community.community:community",
        "invite": "p2pnet.cli.community.community:invite",
        "charter": "p2pnet.cli.community.charter:charter",
        "propose": "p2pnet.cli.community.proposals:propose",
        "proposals": "p2pnet.cli.community.proposals:proposals",
        "sign": "p2pnet.cli.community.proposals:sign",
        "object": "p2pnet.cli.community.proposals:object_",
        "releases": "p2pnet.cli.community.releases:releases",
        "prune": "p2pnet.cli.community.releases:prune",
        "fork": "p2pnet.cli.community.charter:fork",
        "cancel": "p2pnet.cli.networks:cancel",
        "doctor": "p2pnet.cli.node.doctor:doctor",
        "pause": "p2pnet.cli.node.pause:pause",
        "resume": "p2pnet.cli.node.pause:resume",
        "drain": "p2pnet.cli.queries:drain",
        "leave": "p2pnet.cli.node.leave:leave",
        "purge": "p2pnet.cli.node.purge:purge",
        "config": "p2pnet.cli.node.config:config",
        "service-file": "p2pnet.cli.node.autostart:service_file",
        "service": "p2pnet.cli.community.service:service",
        "dht": "p2pnet.cli.dht:dht",
        "gateway": "p2pnet.cli.gateway:gateway",
        "sim": "p2pnet.sim.commands:sim",
        "demo": "p2pnet.demo.commands:demo",
    },
}


class Hook(Generic[T]):
    """One entry of `HOOKS`, with the type that its callers expect.

    It is declared beside them. mypy checks its implementation in `tests/hook_types.py`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def load(self) -> T:
        """Imports the implementation."""
        return cast(T, resolve_name(HOOKS[self.name]))


class Slot(Mapping[str, T]):
    """One row of `TABLE`: the implementations of `T`, by name."""

    def __init__(self, kind: str) -> None:
        self._targets = TABLE[kind]

    def __getitem__(self, name: str) -> T:
        """Imports an implementation."""
        return cast(T, resolve_name(self._targets[name]))

    def __contains__(self, name: object) -> bool:
        return name in self._targets

    def __iter__(self) -> Iterator[str]:
        return iter(self._targets)

    def __len__(self) -> int:
        return len(self._targets)
