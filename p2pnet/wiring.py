"""Connects the core to the code that is built on it, without importing that code.

A package that needs one thing from a feature has a `Hook`; one that chooses among several has a
`Slot`. Both import at first use. So a node loads only what it uses, and the core still works when a
package under `p2pnet.features` is deleted.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from importlib.util import find_spec
from pkgutil import resolve_name
from typing import Generic, NoReturn, TypeVar, cast

from p2pnet.errors import UsageError

T = TypeVar("T")

#: What the core takes from features, as "module:attribute" or "module".
HOOKS: Mapping[str, str] = {
    # Nodes, and the commands `join`, `status`, `doctor` and `purge`.
    "bootstrap lookup": "p2pnet.features.hivemind.bootstrap:look_up",
    "gateway check": "p2pnet.features.hivemind.datadir:check_stopped",
    "introduction": "p2pnet.features.governance.commands.community:introduce",
    "community report": "p2pnet.features.dashboard.terminal.community_report:report",
    "community status": "p2pnet.features.dashboard.community_state:show",
    "licence report": "p2pnet.features.language.license_report:report_licenses",
    "live view": "p2pnet.features.dashboard.terminal.live:live_view",
    "machine benchmark": "p2pnet.features.benchmark.machine_benchmark:benchmark",
    # Hosts and orchestrators.
    "layer types": "p2pnet.features.language.layers.layer_types:LAYER_TYPES",
    "quantized layers": "p2pnet.features.language.layers.layer_types:load_quantized",
    "kernels check": "p2pnet.features.language.layers.quantized_kernels:has_kernels",
    "decoder": "p2pnet.features.language.inference.decoder:LanguageDecoder",
    "apply patch": "p2pnet.features.language.export.lora_merge:apply_patch",
    "remote layers": "p2pnet.features.hivemind.remote_stages:RemoteStages",
    "round forecast": "p2pnet.features.diloco.planning.forecast:forecast",
    "apply charter": "p2pnet.features.governance.charters.governed_networks:apply",
    "trainer slots": "p2pnet.features.diloco.planning.forecast:trainer_slots",
    "round worker": "p2pnet.features.diloco.worker:DilocoWorker",
    "objective": "p2pnet.features.language.objectives.loading:load_objective",
    "fault injector": "p2pnet.features.demo.faults:Faults",
    "result comparison": "p2pnet.features.verification.comparison_shell:Comparison",
    "verifier": "p2pnet.features.verification.verifier_shell:NodeVerifier",
    # Clients.
    "audit": "p2pnet.features.verification.audit:audit",
    "rounds": "p2pnet.features.diloco.client_strategy:DilocoStrategy",
    "language data": "p2pnet.features.language.training_data",
    "objective terms": "p2pnet.features.language.objectives.terms:objective_terms",
    "objective presets": "p2pnet.features.language.objectives.terms:preset_objective",
    "objective check": "p2pnet.features.language.objectives.terms:check_network",
    "objective reference": "p2pnet.features.language.objectives.validation:score_reference",
    "objective validation": "p2pnet.features.language.objectives.validation:validate",
    "reward evaluation": "p2pnet.features.language.objectives.reward_evaluation:score_replies",
    "rehearsal data": "p2pnet.features.language.quality.rehearsal_data:rehearsal_dataset",
    "comparison text": "p2pnet.features.language.quality.comparison_text:comparison_lines",
    "data preview": "p2pnet.features.language.data.preview:preview",
    "releases trained on": "p2pnet.features.governance.releases.release_list:trained_on",
    "training summary": "p2pnet.features.governance.releases.training_summary:summarize",
    "release signer": "p2pnet.features.governance.releases.release_keys:signer",
    "model outline": "p2pnet.features.language.model_outline:outline",
}

#: For each slot, its implementations by name, as "module:attribute".
TABLE: Mapping[str, Mapping[str, str]] = {
    # What a node does for its peers and its user, in the order in which the roles are created.
    "node role": {
        "peers": "p2pnet.storage.peers_role:PeersRole",
        "log replica": "p2pnet.log.role:LogRole",
        "storage": "p2pnet.storage.role:StorageRole",
        "release deltas": "p2pnet.features.governance.releases.release_deltas:ReleaseDeltaRole",
        "gateways": "p2pnet.features.hivemind.role:GatewayRole",
        "host": "p2pnet.vnode.hosting.role:HostRole",
        "orchestrator": "p2pnet.orchestrator.role:OrchestratorRole",
        "drain": "p2pnet.vnode.hosting.role:DrainRole",
        "job feeder": "p2pnet.client.training.job_role:JobFeederRole",
        "trace": "p2pnet.client.inspection.trace_role:TraceRole",
        "publisher": "p2pnet.features.governance.policies.service_policy:PublisherRole",
        "api": "p2pnet.features.language.api.in_node:ApiRole",
        "dashboard": "p2pnet.features.dashboard.role:DashboardRole",
    },
    # Training, by strategy: the orchestrator's side, and audits.
    "training strategy": {
        "synchronous": "p2pnet.orchestrator.training.synchronous:SynchronousTraining",
        "diloco": "p2pnet.features.diloco.open_swarm.coordinator:DilocoTraining",
        "community": "p2pnet.features.diloco.community.orchestrator.coordinator:CommunityTraining",
    },
    "replayer": {
        "synchronous": "p2pnet.features.verification.step_audit:StepReplayer",
        "diloco": "p2pnet.features.diloco.audit:RoundReplayer",
    },
    # Which networks a node hosts.
    "host policy": {
        "service": "p2pnet.features.governance.policies.service_policy:restrict_to",
        "community": "p2pnet.features.governance.policies.community_policy:join_community",
    },
    # Further subcommands of `p2pnet community`.
    "community command": {
        "page": "p2pnet.features.dashboard.commands.page:page",
    },
    # Subcommands of `p2pnet`.
    "command": {
        "join": "p2pnet.cli.node.join:join",
        "members": "p2pnet.cli.queries:members",
        "networks": "p2pnet.cli.queries:list_networks",
        "plan": "p2pnet.cli.plan:plan",
        "submit": "p2pnet.cli.networks:submit",
        "whereis": "p2pnet.cli.queries:whereis",
        "status": "p2pnet.cli.queries:status",
        "dashboard": "p2pnet.features.dashboard.commands.dashboard:dashboard",
        "top": "p2pnet.features.dashboard.commands.top:top",
        "explain": "p2pnet.cli.explain:explain",
        "events": "p2pnet.cli.events:events",
        "trace": "p2pnet.cli.events:trace",
        "train": "p2pnet.cli.training:train",
        "evaluate": "p2pnet.cli.evaluate:evaluate",
        "infer": "p2pnet.cli.infer:infer",
        "generate": "p2pnet.features.language.commands.generate:generate",
        "import": "p2pnet.features.language.commands.import_model:import_model",
        "chat": "p2pnet.features.language.commands.chat:chat",
        "api": "p2pnet.features.language.commands.api:api",
        "merge": "p2pnet.features.language.commands.merge:merge",
        "serve": "p2pnet.cli.serve:serve",
        "export": "p2pnet.cli.networks:export",
        "audit": "p2pnet.features.verification.commands.audit:audit",
        "jobs": "p2pnet.cli.jobs:jobs",
        "attach": "p2pnet.cli.jobs:attach",
        "stop": "p2pnet.cli.jobs:stop",
        "data": "p2pnet.cli.data:data",
        "state": "p2pnet.cli.state:state",
        "revert": "p2pnet.cli.networks:revert",
        "access": "p2pnet.cli.networks:access",
        "ticket": "p2pnet.cli.ticket:ticket",
        "credits": "p2pnet.features.governance.commands.credits:credits",
        "quarantine": "p2pnet.features.verification.commands.hosts:quarantine",
        "trust": "p2pnet.features.verification.commands.trust:trust",
        "community": "p2pnet.features.governance.commands.community:community",
        "invite": "p2pnet.features.governance.commands.community:invite",
        "charter": "p2pnet.features.governance.commands.charter:charter",
        "propose": "p2pnet.features.governance.commands.proposals:propose",
        "proposals": "p2pnet.features.governance.commands.proposals:proposals",
        "sign": "p2pnet.features.governance.commands.proposals:sign",
        "object": "p2pnet.features.governance.commands.proposals:object_",
        "releases": "p2pnet.features.governance.commands.releases:releases",
        "prune": "p2pnet.features.governance.commands.releases:prune",
        "fork": "p2pnet.features.governance.commands.charter:fork",
        "cancel": "p2pnet.cli.networks:cancel",
        "doctor": "p2pnet.cli.node.doctor:doctor",
        "pause": "p2pnet.cli.node.pause:pause",
        "resume": "p2pnet.cli.node.pause:resume",
        "drain": "p2pnet.cli.queries:drain",
        "leave": "p2pnet.cli.node.leave:leave",
        "purge": "p2pnet.cli.node.purge:purge",
        "config": "p2pnet.cli.node.config:config",
        "service-file": "p2pnet.cli.node.autostart:service_file",
        "service": "p2pnet.features.governance.commands.service:service",
        "dht": "p2pnet.cli.dht:dht",
        "gateway": "p2pnet.features.hivemind.commands:gateway",
        "sim": "p2pnet.features.sim.commands:sim",
        "demo": "p2pnet.features.demo.commands:demo",
    },
}


class Hook(Generic[T]):
    """One entry of `HOOKS`, with the type that its callers expect.

    It is declared beside them. mypy checks its implementation in `tests/hook_types.py`.
    """

    def __init__(self, name: str) -> None:
        self.name = name

    def load(self) -> T:
        """Imports the implementation. Raises `UsageError` if its feature is not installed."""
        return cast(T, _resolve(HOOKS[self.name]))

    @property
    def is_installed(self) -> bool:
        """Whether the feature that implements it is installed."""
        return _is_present(HOOKS[self.name])


class Slot(Mapping[str, T]):
    """One row of `TABLE`: the implementations of `T` that this installation has, by name."""

    def __init__(self, kind: str) -> None:
        self._targets = TABLE[kind]

    def __getitem__(self, name: str) -> T:
        """Imports an implementation. Raises `UsageError` if its feature is not installed."""
        return cast(T, _resolve(self._targets[name]))

    def __contains__(self, name: object) -> bool:
        return name in list(self)

    def __iter__(self) -> Iterator[str]:
        return (name for name, target in self._targets.items() if _is_present(target))

    def __len__(self) -> int:
        return sum(1 for _ in self)


def is_installed(feature: str) -> bool:
    """Whether this package under `p2pnet.features` exists."""
    return find_spec(f"p2pnet.features.{feature}") is not None


class MissingClass:
    """Replaces a class of a deleted feature. It adds no base class, and its methods refuse."""

    def __init__(self, feature: str) -> None:
        self._feature = feature

    def __mro_entries__(self, bases: object) -> tuple[()]:
        return ()

    def __getattr__(self, method: str) -> Callable[..., NoReturn]:
        return lambda *args, **kwargs: _refuse(self._feature)


def _refuse(feature: str) -> NoReturn:
    raise UsageError(f"this needs the package p2pnet.features.{feature}: install a complete p2pnet")


def _is_present(target: str) -> bool:
    return not target.startswith("p2pnet.features.") or is_installed(target.split(".")[2])


def _resolve(target: str) -> object:
    return resolve_name(target) if _is_present(target) else _refuse(target.split(".")[2])
