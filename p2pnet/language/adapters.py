"""LoRA adapters of language models as networks, and their import from and export to PEFT.

An adapter's network includes its base model's frozen weights. Peers already store those, so only
the graph is uploaded.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.keys import KeyPair
from p2pnet.base.text import decode_text
from p2pnet.client import submission
from p2pnet.client.networks import access_of, has_guarded_states
from p2pnet.client.owners_commit import committed_for
from p2pnet.client.provenance import inheritance_from
from p2pnet.client.release_checks import check_states
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.submission import States
from p2pnet.compute.state import OPTIMIZER, PARAM, decode_state, encode_state
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.graph import community_presets as presets
from p2pnet.graph.adapters import (
    Adaptation,
    adapter_name,
    adapters_of,
    updated_matrices,
    usual_lr,
    with_adapters,
    with_targets_of,
)
from p2pnet.graph.catalogue.shapes import as_int
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.settings import PLANNED, USUAL_CLIP_NORM
from p2pnet.graph.spec import with_access
from p2pnet.graph.swarm_defaults import default_check, inherited_access
from p2pnet.graph.target_modules import ModulePaths, matching
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.lora_config import LoraConfig
from p2pnet.language.checkpoints.model_files import ADAPTER_CONFIG, ADAPTER_WEIGHTS
from p2pnet.language.export.base_model import (
    base_model_of,
    name_for_peft,
    warn_of_other_base,
)
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.export.staging import staged
from p2pnet.language.export.text_files import adapter_files
from p2pnet.language.import_export import check_imported, has_states
from p2pnet.language.models.config_json import CONFIG, ENCODERS, parse_object
from p2pnet.language.models.families import design
from p2pnet.language.module_paths import bare_path, module_paths, module_paths_of
from p2pnet.language.release_memory import release_warning
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.v1.log_pb2 import Inheritance

logger = logging.getLogger(__name__)

_PEFT = "base_model.model."  # PEFT's prefix for layer names
_MATRIX = re.compile(r"(.+)\.lora_([AB])\.weight")
_MULTIMODAL = "model.language_model."  # the text model within a multimodal one
_NOT_FOR_TEXT = re.compile(r"vision_|visual\.|audio_|embed_vision\.|embed_audio\.|multi_modal_")


async def adapt(
    session: Session,
    owner: KeyPair,
    network: NetworkInfo,
    graph: CompiledGraph,
    adaptation: Adaptation,
    learned: Callable[[CompiledGraph], Mapping[str, bytes]] = lambda adapted: {},
    inherited: Inheritance | None = None,
) -> NetworkInfo:
    """Finds the network with this adapter configuration, or submits it.

    Args:
        learned: returns the adapters' initial states, if they are already trained.
        inherited: where those come from, in place of what it would inherit from `network`.

    Raises:
        SpecError: the network cannot be adapted with these settings.
        UsageError: the name is taken by a different network, or the swarm is too small.
    """
    status = await session.status(network)
    known = await session.look_up(adapter_name(graph, adaptation))
    theirs = None if known is None else from_json((await session.status(known)).graph)
    policy = await session.policy()
    is_preset = bool(policy.community_id) and adaptation.rounds is None
    if theirs is None:
        policy.check_submitter(owner.peer_id)
    elif is_preset:
        adaptation = replace(adaptation, rounds=0 if graph.rounds else theirs.rounds)
    elif adaptation.rounds is None and theirs.plans_steps:  # as `train` presets for some jobs
        adaptation = replace(adaptation, rounds=PLANNED)
    if theirs is not None and adapters_of(theirs) and not adaptation.optimizer:
        adaptation = replace(adaptation, optimizer=theirs.optimizer.type)
    if theirs is not None and not adaptation.check:
        adaptation = replace(adaptation, check=default_check(policy, theirs))
    paths: ModulePaths = {}
    if adaptation.target_modules or (theirs is not None and theirs.target_modules):
        paths = await module_paths_of(session, graph)
    if theirs is not None:
        adaptation = with_targets_of(theirs, graph, adaptation, paths)
    adaptation = presets.preset_adaptation(policy, graph, adaptation)
    lists = inherited_access(policy, access_of(status, graph))
    clip_norm = (graph.clip_norm or USUAL_CLIP_NORM) if theirs is None else theirs.clip_norm

    def adapted(settings: Adaptation) -> CompiledGraph:
        made = replace(with_adapters(graph, settings, paths), clip_norm=clip_norm)
        return with_access(made, lists)

    wanted = adapted(adaptation)
    if theirs and theirs.max_length != wanted.max_length and adaptation.max_length is None:
        with suppress(SpecError):  # it belongs to another model
            wanted = adapted(replace(adaptation, max_length=theirs.max_length))
    if is_preset and not graph.rounds:
        wanted = presets.with_planned_steps(wanted, theirs)
    if adaptation.lr is None:
        lr = usual_lr(wanted) if theirs is None else theirs.optimizer.config["lr"]
        config = {**wanted.optimizer.config, "lr": lr}
        wanted = replace(wanted, optimizer=replace(wanted.optimizer, config=config))
    if warning := await release_warning(session, graph, wanted):
        logger.warning("%s", warning)
    initial = learned(wanted)
    if known is not None and theirs is not None:
        if with_access(theirs, lists) != wanted or not await has_states(session, known, initial):
            raise UsageError(
                f"there is a network {wanted.name!r} already, with other settings: choose another "
                f"name with --adapter r={adaptation.rank},name=NAME"
            )
        return known
    step, snapshot = await committed_for(session, network, graph, owner, None)
    inherited = inherited or await inheritance_from(session, network, "adapted", step)
    await check_states(session, network, snapshot)
    guarded = has_guarded_states(status, graph)
    states, kept = await frozen_states(session, network, graph, snapshot, guarded=guarded)
    made = await submission.submit(
        session,
        wanted,
        owner,
        {**states, **initial},
        kept=kept,
        kept_in=network.state_url,
        like=snapshot,
        inherited=inherited,
    )
    if is_preset and adaptation.rounds:
        presets.report_rounds(policy, wanted, f"--adapter r={adaptation.rank},rounds=0")
    return made


async def frozen_states(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    snapshot: Mapping[str, BlobRef],
    *,
    guarded: bool,
) -> tuple[States, dict[str, BlobRef]]:
    """Converts a commit's states for a network in which they are frozen.

    Returns the states to upload, and references to those that peers already store. `guarded` means
    that access to the weights is restricted.
    """
    nodes = map(graph.node, snapshot)
    kept = {node.id: snapshot[node.id] for node in nodes if node.param_shapes or node.buffers}
    states: dict[str, bytes | Callable[[], Awaitable[bytes]]] = {}
    for vnode in sorted(kept):
        if not graph.is_frozen(vnode):  # strip the optimizer state
            tensors, _ = decode_state(await session.fetch(kept.pop(vnode), network.state_url))
            weights = {
                name: array for name, array in tensors.items() if not name.startswith(OPTIMIZER)
            }
            states[vnode] = encode_state(weights, 0)
        elif guarded:  # peers serve it only to the base network's hosts
            states[vnode] = partial(session.fetch, kept.pop(vnode), network.state_url)
    return states, kept


@dataclass(frozen=True, slots=True)
class _LoraSlice:
    """The LoRA matrices for some rows of a checkpoint's (possibly fused) layer."""

    adapter: str
    number: int
    begin: int
    rows: int
    columns: int

    def name(self, matrix: str) -> str:
        return f"{self.adapter}.{matrix}.{self.number}"


def _layers(graph: CompiledGraph, config: Mapping[str, Any]) -> dict[str, list[_LoraSlice]]:
    """The LoRA matrices of each adapted layer in the base checkpoint, by `bare_path`."""
    sources = design(config).sources
    found: dict[str, list[_LoraSlice]] = {}
    for node, adapter in adapters_of(graph).items():
        for number, weight in updated_matrices(graph.node(node), adapter).items():
            rows, columns = graph.node(node).param_shapes[weight]
            source = sources[f"{node}.{weight}"]
            place = _LoraSlice(adapter.id, number, source.begin or 0, rows, columns)
            found.setdefault(bare_path(source.tensor.removesuffix(".weight")), []).append(place)
    return found


def _peft_targets(adapted: Collection[str], adaptable: Sequence[str]) -> list[str]:
    """PEFT's `target_modules`. A name has its block's number only if other blocks differ."""
    names = {layer: re.sub(r".*\.\d+\.", "", layer) for layer in adapted}
    exact = {name for name in set(names.values()) if matching(name, adaptable) <= names.keys()}
    return sorted({name if name in exact else layer for layer, name in names.items()})


def _prefixes(config: Mapping[str, Any]) -> tuple[str, ...]:
    """The text model's path in each transformers class that can load the checkpoint."""
    family, classes = config["model_type"], config.get("architectures")
    if family in ENCODERS or (classes and not str(classes[0]).endswith(("LM", "LMHeadModel"))):
        return ("",)  # AutoModel, for embeddings
    if family == "gpt2":
        return ("transformer.",)
    if classes:
        return ("model.",)
    # Only configs from `text_part` lack a class. For Qwen 3.5, AutoModelForCausalLM loads just the
    # text model.
    return (_MULTIMODAL, "model.") if family.startswith("qwen3_5") else (_MULTIMODAL,)


def write_adapter(
    directory: Path, graph: CompiledGraph, weights: Mapping[str, Array], files: Mapping[str, str]
) -> None:
    """Writes an adapter that `PeftModel.from_pretrained(model, directory)` can load.

    Args:
        weights: the adapters' weights, by VNODE.NAME.
        files: the base checkpoint's text files.

    Raises:
        UsageError: the network was not imported, or the directory is not empty.
    """
    from safetensors.numpy import save

    check_imported(graph, files)
    adaptation = next(iter(adapters_of(graph).values())).config
    rank, alpha = as_int(adaptation["rank"]), float(adaptation["alpha"])  # type: ignore[arg-type]
    tensors: dict[str, Array] = {}
    config = parse_object(CONFIG, files[CONFIG])
    prefixes, layers = _prefixes(config), _layers(graph, config)
    # Each part of a fused layer has its own update, so their ranks add up. Other layers are padded
    # to that rank, since vLLM and llama.cpp ignore PEFT's rank_pattern and alpha_pattern.
    parts = max(map(len, layers.values()))
    for layer, places in layers.items():
        up = np.zeros((sum(place.rows for place in places), rank * parts), np.float32)
        down = np.zeros((rank * parts, places[0].columns), np.float32)
        for number, place in enumerate(places):
            ranks = slice(number * rank, (number + 1) * rank)
            up[place.begin : place.begin + place.rows, ranks] = weights[place.name("lora_B")]
            down[ranks] = weights[place.name("lora_A")]
        for prefix in prefixes:
            tensors[f"{_PEFT}{prefix}{layer}.lora_A.weight"] = down
            tensors[f"{_PEFT}{prefix}{layer}.lora_B.weight"] = up
    targets: str | list[str] = _peft_targets(layers, list(module_paths(graph, config).values()))
    if _MULTIMODAL in prefixes:  # its vision model has layers of the same names
        paths, names = ("|".join(map(re.escape, each)) for each in (prefixes, targets))
        targets = rf"({paths})(layers\.\d+\.)?({names})"
    base, revision = base_model_of(graph.name, config)
    settings: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM" if any(prefixes) else "FEATURE_EXTRACTION",
        "base_model_name_or_path": name_for_peft(base, revision),
        **({"revision": revision} if revision else {}),
        "r": rank * parts,
        "lora_alpha": alpha * parts,
        "rank_pattern": {},
        "alpha_pattern": {},
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": config["model_type"] == "gpt2",  # whose weights are (inputs, outputs)
        "target_modules": targets,
        "inference_mode": True,
    }
    texts = {**adapter_files(files), ADAPTER_CONFIG: json.dumps(settings, indent=2)}
    texts.update(Provenance.of(files).license_files)
    with staged(directory) as temporary:
        temporary.mkdir()
        (temporary / ADAPTER_WEIGHTS).write_bytes(save(tensors, {"format": "pt"}))
        for name, text in texts.items():
            (temporary / name).parent.mkdir(exist_ok=True)
            (temporary / name).write_bytes(text.encode())


class AdapterFile:
    """A PEFT LoRA adapter on disk.

    Attributes:
        rank, alpha: common to all layers; those of lower rank are padded with zeros.

    Raises:
        UsageError: the files cannot be read.
        SpecError: it is not plain LoRA of linear layers.
    """

    def __init__(self, directory: Path) -> None:
        settings, tensors = _read(directory)
        config = LoraConfig(settings)
        self._trained_on = str(settings.get("base_model_name_or_path"))
        self._pairs: dict[str, tuple[Array, Array, float]] = {}
        unused = 0
        for layer, (down, up) in _paired(tensors).items():
            if _NOT_FOR_TEXT.match(bare_path(layer)):
                unused += 1
            else:
                self._pairs[bare_path(layer)] = down, up, config.scale(layer, len(down))
        if unused:
            logger.warning("%d layers of the adapter are for images or audio, and unused", unused)
        if not self._pairs:
            raise SpecError(f"{directory} has no weights of an adapter for text")
        self.rank = max(len(down) for down, _, _ in self._pairs.values())
        self.alpha = self.rank * next(iter(self._pairs.values()))[2]

    def target_modules(self, base: CompiledGraph, files: Mapping[str, str]) -> tuple[str, ...]:
        """The modules of a model that it changes. `states` refuses any that the model lacks."""
        adaptable = set(module_paths(base, parse_object(CONFIG, files[CONFIG])).values())
        return tuple(layer for layer in self._pairs if layer in adaptable)

    def states(self, graph: CompiledGraph, files: Mapping[str, str]) -> dict[str, bytes]:
        """The states of the adapter VNodes in `graph`.

        Raises:
            SpecError: the adapter belongs to another model.
        """
        config = parse_object(CONFIG, files[CONFIG])
        warn_of_other_base(self._trained_on, config)
        layers, made = _layers(graph, config), {}
        left_out = set(module_paths(graph, config).values()) - layers.keys()
        random = np.random.default_rng(0)
        for place in chain.from_iterable(layers.values()):
            # Layers without an update are initialized like a new adapter, so they can be trained.
            reach = place.columns**-0.5
            down = random.uniform(-reach, reach, (self.rank, place.columns)).astype(np.float32)
            made[place.name("lora_A")] = down
            made[place.name("lora_B")] = np.zeros((place.rows, self.rank), np.float32)
        for layer, (down, up, scale) in self._pairs.items():
            if layer == "lm_head":
                raise SpecError(
                    "the adapter changes the output layer (lm_head), which is not supported: merge "
                    "it into the model with peft's merge_and_unload(), and import that model"
                )
            if layer in left_out:
                raise SpecError(
                    f"the adapter changes {layer}, which is not among the target modules of "
                    f"{graph.name}: import it under another name, and without target_modules"
                )
            rows = max((place.begin + place.rows for place in layers.get(layer, ())), default=0)
            if len(up) != rows or any((pair.columns,) != down.shape[1:] for pair in layers[layer]):
                raise SpecError(
                    f"the adapter changes {layer}, {list(up.shape[:1])} x {list(down.shape[1:])}, "
                    f"which {graph.name} does not have: is it for another model?"
                )
            up = up * np.float32(scale * self.rank / self.alpha)
            for place in layers[layer]:
                made[place.name("lora_A")][: len(down)] = down
                made[place.name("lora_B")][:, : len(down)] = up[place.begin :][: place.rows]
        return adapter_states(graph, made)


def adapter_states(graph: CompiledGraph, weights: Mapping[str, Array]) -> dict[str, bytes]:
    """The first states of a network's adapter VNodes, from their weights by VNODE.NAME."""
    return {
        node.id: encode_state(
            {PARAM + name: weights[f"{node.id}.{name}"] for name in node.param_shapes}, 0
        )
        for node in adapters_of(graph).values()
    }


def _read(directory: Path) -> tuple[dict[str, Any], dict[str, Array]]:
    """An adapter's settings, and its tensors as float32; raises UsageError."""
    from safetensors import SafetensorError, safe_open

    try:
        text = decode_text((directory / ADAPTER_CONFIG).read_bytes())
        # numpy has no bfloat16
        with safe_open(directory / ADAPTER_WEIGHTS, framework="pt") as file:
            tensors = {name: file.get_tensor(name).float().numpy() for name in file.offset_keys()}
    except (OSError, ValueError, MalformedError, SafetensorError) as error:
        raise UsageError(
            f"{directory} is not a readable adapter ({error}): it needs {ADAPTER_CONFIG} "
            f"and {ADAPTER_WEIGHTS}, as peft writes them"
        ) from None
    return parse_object(ADAPTER_CONFIG, text), tensors


def _paired(tensors: Mapping[str, Array]) -> dict[str, tuple[Array, Array]]:
    """A and B of each layer; raises SpecError if the tensors are anything else."""
    found: dict[str, dict[str, Array]] = {}
    for name, tensor in tensors.items():
        parts = _MATRIX.fullmatch(name.removeprefix(_PEFT))
        if parts is None:
            raise SpecError(
                f"the adapter has {name[:200]}, which is not supported: only LoRA of linear layers "
                "is. Merge it into the model with peft's merge_and_unload(), and import that model"
            )
        if not np.isfinite(tensor).all():
            raise SpecError(f"the adapter's {name[:200]} has NaN or infinity: train it again")
        found.setdefault(parts[1], {})[parts[2]] = tensor
    for layer, pair in found.items():
        is_pair = len(pair) == 2 and pair["A"].ndim == pair["B"].ndim >= 2
        if not is_pair or not 0 < len(pair["A"]) == pair["B"].shape[1]:
            raise SpecError(
                f"the adapter's lora_A and lora_B of {layer[:200]} are missing or do not match: "
                "save it again with peft"
            )
    return {layer: (pair["A"], pair["B"]) for layer, pair in found.items()}
