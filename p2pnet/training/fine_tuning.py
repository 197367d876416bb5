"""The request behind `train`, `plan --adapter`, the Train button and `fine_tune`.

A new adapter's settings depend on its data, so `resolve` chooses them before it is created. The
job's own defaults are in `recipe`.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import count
from typing import Any, Self

from p2pnet.base.text import listed
from p2pnet.client import auto_settings
from p2pnet.client.log_reading import history_of
from p2pnet.client.provenance import withdrawn_provenance
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.data.mixtures import NoSamplesError
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import (
    Adaptation,
    adapter_name,
    adapters_of,
    can_rehearse,
    parse_adaptation,
    usual_lr,
    with_adapters,
)
from p2pnet.graph.community_presets import preset_adaptation
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import OFF, PLANNED
from p2pnet.graph.target_modules import ModulePaths
from p2pnet.graph.training_mode import mode_of
from p2pnet.language.data.report import PLACES_SHOWN
from p2pnet.log.frozen import frozen_states
from p2pnet.training.data.training_data import TrainingData
from p2pnet.training.jobs import terms_of
from p2pnet.training.recipe import Recipe
from p2pnet.training.small_jobs import (
    AUTOMATIC,
    RECIPE_OPTIONS,
    may_be_automatic,
    recipe_for,
)
from p2pnet.training.task_recipe import TASK_BATCH_SIZE, task_lr

logger = logging.getLogger(__name__)

USUAL_ADAPTER = "r=8"


@dataclass(frozen=True, slots=True)
class FineTuning:
    """What a user asks for.

    Attributes:
        adaptation: None to train the network itself.
        options: those that were given.
    """

    adaptation: Adaptation | None
    options: Mapping[str, Any] = field(default_factory=dict)

    @classmethod
    def parse(
        cls, adapter: str, name: str = "", max_length: int | None = None, **options: Any
    ) -> Self:
        """Checks the arguments of `fine_tune`. Raises SpecError or UsageError."""
        options = {key: value for key, value in options.items() if value is not None}
        terms_of(**options)
        if not adapter:
            if name:
                raise UsageError("--name is the name of a new adapter: add --adapter r=8")
            return cls(None, options)
        settings = parse_adaptation(adapter)
        if name and settings.name not in ("", name):
            raise UsageError("--name and --adapter give different names: leave out one")
        return cls(replace(settings, name=name or settings.name, max_length=max_length), options)

    @property
    def has_epochs(self) -> bool:
        """Whether the user has chosen the job's length."""
        return bool(self.options.get("epochs", AUTOMATIC) != AUTOMATIC)

    def options_for(self, trained: CompiledGraph) -> dict[str, Any]:
        """The options of `train` and `begin_job`: the recipe decides whatever was not given."""
        defaults = may_be_automatic(trained, terms_of(**self.options))
        return {**dict.fromkeys(defaults, AUTOMATIC), **self.options}


@dataclass(frozen=True, slots=True)
class BaseModel:
    """The model that gets an adapter.

    Attributes:
        paths: of its modules, by which the adapter's targets are named.
        states: its states' digests, if it is imported.
    """

    graph: CompiledGraph
    paths: ModulePaths
    is_imported: bool = False
    states: Mapping[str, bytes] = field(default_factory=dict)

    @classmethod
    async def of(cls, session: Session, network: NetworkInfo) -> Self:
        """Describes an imported model."""
        from p2pnet.language.module_paths import module_paths_of

        graph = from_json((await session.status(network)).graph)
        # A commit would make its hosts load the model.
        states = frozen_states((await history_of(session, network)).genesis)
        digests = {vnode: ref.digest for vnode, ref in states.items()}
        return cls(graph, await module_paths_of(session, graph), True, digests)

    def adapted(self, adaptation: Adaptation) -> CompiledGraph:
        """The network of its adapter; raises SpecError."""
        return with_adapters(self.graph, adaptation, self.paths)

    async def plan(
        self, session: Session, adaptation: Adaptation, batch_size: int, **data: Any
    ) -> dict[str, Any]:
        """Plans an adapter, and the import if that is needed; see `auto_settings.plan`."""
        graph, base = self.adapted(adaptation), None if self.is_imported else self.graph
        return await auto_settings.plan(
            session, graph, batch_size, states=self.states, base=base, **data
        )


async def starting_model(session: Session, network: NetworkInfo) -> NetworkInfo:
    """The model that gets an adapter: a network, or its base if it has learned withdrawn data."""
    provenance = await withdrawn_provenance(session, network)
    base = provenance and provenance.base and await session.look_up(provenance.base)
    if not base:
        return network
    logger.warning(
        "%s has learned data that was withdrawn, so this starts from %s", network.name, base.name
    )
    return base


async def _with_usable_name(session: Session, base: CompiledGraph, given: Adaptation) -> Adaptation:
    """Numbers an adapter's default name while that adapter has learned withdrawn data."""
    if given.name or not (await session.policy()).community_id:
        return given
    name = usual = adapter_name(base, given)
    for number in count(2):
        known = await session.look_up(name)
        if known is None or await withdrawn_provenance(session, known) is None:
            break
        name = f"{usual}-{number}"
    if name == usual:
        return given
    logger.warning("%s has learned data that was withdrawn, so this trains %s", usual, name)
    return replace(given, name=name)


async def resolve(
    session: Session,
    model: BaseModel,
    request: FineTuning,
    data: TrainingData,
    *,
    is_plan: bool = False,
) -> Adaptation:
    """The settings of a request's adapter. One that exists keeps those that are not given.

    Raises:
        UsageError: the data does not fit. Or its recipe cannot apply, unless this `is_plan`.
    """
    settings, terms = request.adaptation, terms_of(**request.options)
    assert settings is not None
    settings = await _with_usable_name(session, model.graph, settings)
    if known := await session.look_up(adapter_name(model.graph, settings)):
        is_planned = from_json((await session.status(known)).graph).plans_steps
        is_open = settings.rounds is None and not (await session.policy()).community_id
        return replace(settings, rounds=PLANNED) if is_planned and is_open else settings
    if model.graph.tokenizer and not terms.HasField("objective"):
        await data.require_clear_kind(session)
    if settings.max_length is None:
        data.read_for(terms.objective)
        settings = await _with_room_for_rows(session, model, settings, data)
    if terms.HasField("objective") or terms.HasField("rehearsal"):
        is_preset = (await session.policy()).community_id
        if settings.rounds is None and not is_preset:
            settings = replace(settings, rounds=PLANNED)
    elif any(request.options.get(name, AUTOMATIC) == AUTOMATIC for name in RECIPE_OPTIONS):
        may_stop = not (request.has_epochs or is_plan)
        settings = await _with_rounds_for_recipe(session, model, settings, data, may_stop=may_stop)
    if settings.lr is None and not terms.HasField("objective"):
        settings = await _with_task_lr(session, model, settings, data)
    return settings


async def _with_task_lr(
    session: Session, model: BaseModel, given: Adaptation, data: TrainingData
) -> Adaptation:
    if not model.graph.tokenizer or not (await data.table_names(session)).is_task:
        return given
    graph = model.adapted(preset_adaptation(await session.policy(), model.graph, given))
    if not can_rehearse(graph):
        return given
    _, targets = await data.samples(session, graph)
    return replace(given, lr=task_lr(usual_lr(graph), len(targets)))


async def _with_room_for_rows(
    session: Session, model: BaseModel, given: Adaptation, data: TrainingData
) -> Adaptation:
    """Raises `max_length` if the records need that, or UsageError if it is not possible."""
    from p2pnet.training.data.sample_lengths import length_for

    graph = model.adapted(given)
    if not (graph.is_packed and graph.tokenizer):
        return given
    usual, needed = graph.max_length, await length_for(session, graph, data)
    advice = f"Shorten such rows, or do without them by --max-length {usual}"
    if needed.unfit:
        raise UsageError(f"{needed.unfit[0]}, which is all that the model can read. {advice}")
    if needed.tokens == usual:
        return given

    async def fits(length: int) -> bool:
        rounds = PLANNED if given.rounds is None else given.rounds
        settings = replace(given, rounds=rounds, max_length=length)
        return "error" not in await model.plan(session, settings, 1)

    rows = listed(needed.rows, PLACES_SHOWN, "; ")
    if not await fits(needed.tokens) and await fits(usual):
        raise UsageError(
            f"no machine has the memory to train samples of {needed.tokens:,} tokens, and these "
            f"have over {usual:,}: {rows}. {advice}"
        )
    logger.warning("%s gets a --max-length of %d, to fit %s", graph.name, needed.tokens, rows)
    return replace(given, max_length=needed.tokens)


async def _with_rounds_for_recipe(
    session: Session, model: BaseModel, given: Adaptation, data: TrainingData, *, may_stop: bool
) -> Adaptation:
    """Has a new adapter for conversations train in rounds, or says that it cannot."""
    policy = await session.policy()
    graph = model.adapted(preset_adaptation(policy, model.graph, given))
    if not (recipes := await _unusable_recipes(session, graph, data)):
        return given
    is_checked = given.check not in ("", OFF)
    if given.rounds is not None or is_checked or given.replicas:
        why = "its settings make it train as a pipeline"
    else:
        in_rounds = replace(given, rounds=PLANNED)
        batch_size = await _recipe_batch_size(session, graph, data)
        if "error" not in await model.plan(session, in_rounds, batch_size):
            return in_rounds
        if "error" in await model.plan(session, given, batch_size):
            return given  # creating it reports the lack of memory, with its remedies
        why = "no machine has room to train it in rounds"
    if may_stop:
        await _refuse_without_recipe(session, graph, data, recipes, why)
    if (await data.table_names(session)).is_task:
        logger.warning(
            "%s learns a task, and will no longer chat. It trains only for its --epochs, without "
            "a task's defaults, since %s", graph.name, why,
        )  # fmt: skip
        return given
    logger.warning(
        "%s cannot rehearse, and trains only for its --epochs, since %s. Repeating conversations "
        "makes a model forget: check the result with `p2pnet evaluate %s --against %s`",
        graph.name, why, graph.name, model.graph.name,
    )  # fmt: skip
    return given


async def require_recipe(
    session: Session, graph: CompiledGraph, request: FineTuning, data: TrainingData
) -> None:
    """Raises UsageError if a job without epochs needs a recipe that its adapter cannot have."""
    terms = terms_of(**request.options)
    if terms.HasField("objective") or terms.HasField("rehearsal"):
        return
    recipes = await _unusable_recipes(session, graph, data)
    await _refuse_without_recipe(session, graph, data, recipes, "it trains as a pipeline")


async def _recipe_batch_size(session: Session, graph: CompiledGraph, data: TrainingData) -> int:
    is_task = (await data.table_names(session)).is_task
    return TASK_BATCH_SIZE if is_task else mode_of(graph).default_batch_size


async def _unusable_recipes(
    session: Session, graph: CompiledGraph, data: TrainingData
) -> list[Recipe]:
    """The recipes of the datasets that have one, if an adapter does not train in rounds."""
    if not (graph.is_packed and graph.tokenizer and adapters_of(graph)) or graph.rounds:
        return []
    batch_size, found = await _recipe_batch_size(session, graph, data), []
    for part, _ in data.parts:  # mixing depends on the result
        with suppress(NoSamplesError):
            if (recipe := await recipe_for(session, graph, part, batch_size)) is not None:
                found.append(recipe)
    return found


async def _refuse_without_recipe(
    session: Session, graph: CompiledGraph, data: TrainingData, recipes: list[Recipe], why: str
) -> None:
    """Raises UsageError, unless the recipes are only one plain epoch anyway."""
    if not (lost := next((recipe for recipe in recipes if recipe != Recipe()), None)):
        return
    epochs = lost.epochs or math.ceil(max(lost.weights))
    risk = "" if (await data.table_names(session)).is_task else ", which may make it forget"
    raise UsageError(
        f"{graph.name} cannot get the recipe for this data, since {why}: train an adapter in "
        f"rounds, or choose the repetitions yourself, as by --epochs {epochs}{risk}"
    )
