"""Pairs each hook with its implementation, so that mypy checks the one against the other.

`test_layout` shows that these are the pairs which `wiring.HOOKS` names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from p2pnet.bootstrap.sources import BOOTSTRAP_LOOKUP
from p2pnet.community.charters import governed_networks
from p2pnet.demo.faults import Faults
from p2pnet.hivemind.bootstrap import look_up
from p2pnet.hivemind.remote_stages import RemoteStages
from p2pnet.language.export.lora_merge import apply_patch
from p2pnet.orchestrator.orchestrator_shell import VERIFIER
from p2pnet.orchestrator.placement.report import ROUND_FORECAST
from p2pnet.rounds.planning.forecast import forecast
from p2pnet.rounds.worker import DilocoWorker
from p2pnet.storage.patches import APPLY_PATCH
from p2pnet.training.jobs import APPLY_CHARTER
from p2pnet.verification.comparison_shell import Comparison
from p2pnet.verification.verifier_shell import NodeVerifier
from p2pnet.vnode.hosting.host_shell import ROUND_WORKER
from p2pnet.vnode.hosting.loading import REMOTE_LAYERS
from p2pnet.vnode.hosting.role import FAULT_INJECTOR
from p2pnet.vnode.training.step_shell import RESULT_COMPARISON
from p2pnet.wiring import Hook

T = TypeVar("T")


def _implements(hook: Hook[T]) -> Callable[[T], tuple[str, object]]:
    """Takes two calls, so that the hook alone determines `T`."""
    return lambda implementation: (hook.name, implementation)


IMPLEMENTATIONS = [
    _implements(BOOTSTRAP_LOOKUP)(look_up),
    _implements(APPLY_PATCH)(apply_patch),
    _implements(REMOTE_LAYERS)(RemoteStages),
    _implements(ROUND_FORECAST)(forecast),
    _implements(APPLY_CHARTER)(governed_networks.apply),
    _implements(ROUND_WORKER)(DilocoWorker),
    _implements(FAULT_INJECTOR)(Faults),
    _implements(RESULT_COMPARISON)(Comparison),
    _implements(VERIFIER)(NodeVerifier),
]
