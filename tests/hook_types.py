"""Pairs each hook with its implementation, so that mypy checks the one against the other.

`test_layout` shows that these are the pairs which `wiring.HOOKS` names.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from p2pnet.api.async_network import RELEASE_SIGNER
from p2pnet.bootstrap.sources import BOOTSTRAP_LOOKUP
from p2pnet.cli.evaluate import COMPARISON_TEXT
from p2pnet.cli.node.doctor import MACHINE_BENCHMARK
from p2pnet.cli.node.join_output import (
    COMMUNITY_INTRODUCTION,
    COMMUNITY_REPORT,
    LICENSE_REPORT,
    LIVE_VIEW,
)
from p2pnet.cli.node.purge import GATEWAY_CHECK
from p2pnet.cli.queries import COMMUNITY_STATUS
from p2pnet.client.dataset_withdrawal import RELEASES_TRAINED_ON
from p2pnet.client.inspection.adapter_plan import MODEL_OUTLINE
from p2pnet.client.objective_hooks import (
    OBJECTIVE_CHECK,
    OBJECTIVE_PRESETS,
    OBJECTIVE_REFERENCE,
    OBJECTIVE_TERMS,
    OBJECTIVE_VALIDATION,
    REWARD_EVALUATION,
)
from p2pnet.client.training.jobs import APPLY_CHARTER, TRAINER_SLOTS
from p2pnet.client.training.language_data import DATA_PREVIEW, LANGUAGE_DATA
from p2pnet.client.training.small_jobs import REHEARSAL_DATA
from p2pnet.client.training.strategy import ROUNDS
from p2pnet.client.training.trainer import AUDIT
from p2pnet.features.benchmark.machine_benchmark import benchmark
from p2pnet.features.dashboard.community_state import show
from p2pnet.features.dashboard.terminal.community_report import report
from p2pnet.features.dashboard.terminal.live import live_view
from p2pnet.features.demo.faults import Faults
from p2pnet.features.diloco.algorithm.inner_loop import KERNELS_CHECK
from p2pnet.features.diloco.client_strategy import DilocoStrategy
from p2pnet.features.diloco.planning.forecast import forecast, trainer_slots
from p2pnet.features.diloco.worker import DilocoWorker
from p2pnet.features.governance.charters import governed_networks
from p2pnet.features.governance.commands.community import introduce
from p2pnet.features.governance.releases.release_keys import signer
from p2pnet.features.governance.releases.release_list import trained_on
from p2pnet.features.governance.releases.training_summary import summarize
from p2pnet.features.hivemind.bootstrap import look_up
from p2pnet.features.hivemind.datadir import check_stopped
from p2pnet.features.hivemind.remote_stages import RemoteStages
from p2pnet.features.language import training_data
from p2pnet.features.language.data.preview import preview
from p2pnet.features.language.export.card_writer import TRAINING_SUMMARY
from p2pnet.features.language.export.lora_merge import apply_patch
from p2pnet.features.language.inference.decoder import LanguageDecoder
from p2pnet.features.language.layers.layer_types import LAYER_TYPES, load_quantized
from p2pnet.features.language.layers.quantized_kernels import has_kernels
from p2pnet.features.language.license_report import report_licenses
from p2pnet.features.language.model_outline import outline
from p2pnet.features.language.objectives.loading import load_objective
from p2pnet.features.language.objectives.reward_evaluation import score_replies
from p2pnet.features.language.objectives.terms import (
    check_network,
    objective_terms,
    preset_objective,
)
from p2pnet.features.language.objectives.validation import score_reference, validate
from p2pnet.features.language.quality.comparison_text import comparison_lines
from p2pnet.features.language.quality.rehearsal_data import rehearsal_dataset
from p2pnet.features.verification.audit import audit
from p2pnet.features.verification.comparison_shell import Comparison
from p2pnet.features.verification.verifier_shell import NodeVerifier
from p2pnet.orchestrator.orchestrator_shell import VERIFIER
from p2pnet.orchestrator.placement.report import ROUND_FORECAST
from p2pnet.storage.patches import APPLY_PATCH
from p2pnet.vnode.hosting.host_shell import ROUND_WORKER
from p2pnet.vnode.hosting.loading import REMOTE_LAYERS
from p2pnet.vnode.hosting.role import FAULT_INJECTOR
from p2pnet.vnode.inference.runner import DECODER
from p2pnet.vnode.layers.frozen_weights import QUANTIZED_LAYERS
from p2pnet.vnode.layers.modules import LANGUAGE_LAYERS
from p2pnet.vnode.training.objective import OBJECTIVE
from p2pnet.vnode.training.step_shell import RESULT_COMPARISON
from p2pnet.wiring import Hook

T = TypeVar("T")


def _implements(hook: Hook[T]) -> Callable[[T], tuple[str, object]]:
    """Takes two calls, so that the hook alone determines `T`."""
    return lambda implementation: (hook.name, implementation)


IMPLEMENTATIONS = [
    _implements(BOOTSTRAP_LOOKUP)(look_up),
    _implements(GATEWAY_CHECK)(check_stopped),
    _implements(COMMUNITY_INTRODUCTION)(introduce),
    _implements(LICENSE_REPORT)(report_licenses),
    _implements(COMMUNITY_REPORT)(report),
    _implements(COMMUNITY_STATUS)(show),
    _implements(LIVE_VIEW)(live_view),
    _implements(MACHINE_BENCHMARK)(benchmark),
    _implements(LANGUAGE_LAYERS)(LAYER_TYPES),
    _implements(QUANTIZED_LAYERS)(load_quantized),
    _implements(KERNELS_CHECK)(has_kernels),
    _implements(DECODER)(LanguageDecoder),
    _implements(APPLY_PATCH)(apply_patch),
    _implements(REMOTE_LAYERS)(RemoteStages),
    _implements(ROUND_FORECAST)(forecast),
    _implements(APPLY_CHARTER)(governed_networks.apply),
    _implements(TRAINER_SLOTS)(trainer_slots),
    _implements(ROUND_WORKER)(DilocoWorker),
    _implements(OBJECTIVE)(load_objective),
    _implements(FAULT_INJECTOR)(Faults),
    _implements(RESULT_COMPARISON)(Comparison),
    _implements(VERIFIER)(NodeVerifier),
    _implements(AUDIT)(audit),
    _implements(ROUNDS)(DilocoStrategy),
    _implements(LANGUAGE_DATA)(training_data),
    _implements(OBJECTIVE_TERMS)(objective_terms),
    _implements(OBJECTIVE_PRESETS)(preset_objective),
    _implements(OBJECTIVE_CHECK)(check_network),
    _implements(OBJECTIVE_REFERENCE)(score_reference),
    _implements(OBJECTIVE_VALIDATION)(validate),
    _implements(REWARD_EVALUATION)(score_replies),
    _implements(REHEARSAL_DATA)(rehearsal_dataset),
    _implements(COMPARISON_TEXT)(comparison_lines),
    _implements(DATA_PREVIEW)(preview),
    _implements(RELEASES_TRAINED_ON)(trained_on),
    _implements(TRAINING_SUMMARY)(summarize),
    _implements(RELEASE_SIGNER)(signer),
    _implements(MODEL_OUTLINE)(outline),
]
