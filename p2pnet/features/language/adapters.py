"""Low-rank adapters of language models: networks of their own, which `peft` can read.

Such a network has the frozen weights of the one that it adapts. Peers have these already, so only
its description is sent.
"""

from __future__ import annotations

import json
import logging
import re
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from p2pnet.base.datadir import write_whole
from p2pnet.base.keys import KeyPair
from p2pnet.base.text import decode_text
from p2pnet.client import submission
from p2pnet.client.networks import access_of
from p2pnet.client.release_checks import check_states, committed
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.submission import States
from p2pnet.errors import MalformedError, SpecError, UsageError
from p2pnet.features.language.checkpoints.lora_config import LoraConfig
from p2pnet.features.language.checkpoints.model_files import ADAPTER_CONFIG
from p2pnet.features.language.import_export import check_directory, check_imported, has_states
from p2pnet.features.language.models.config_json import CONFIG, ENCODERS, parse_object
from p2pnet.features.language.models.families import design
from p2pnet.graph.adapters import Adaptation, adapters_of, with_adapters
from p2pnet.graph.catalogue.shapes import as_int, matrices
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.spec import with_access
from p2pnet.hops.tensors import Array
from p2pnet.records.access import ANYONE
from p2pnet.v1.common_pb2 import BlobRef
from p2pnet.vnode.state import OPTIMIZER, PARAM, decode_state, encode_state

logger = logging.getLogger(__name__)

_WEIGHTS = "adapter_model.safetensors"
_PEFT = "base_model.model."  # in front of the names of layers
_MATRIX = re.compile(r"(.+)\.lora_([AB])\.weight")
_MULTIMODAL = "model.language_model."  # the text model within a multimodal one
# What a layer's name may begin with, depending on the class that has loaded the model.
_MODEL = re.compile(r"(?:(?:model|language_model|transformer|bert|roberta|mpnet)\.)*")
_NOT_FOR_TEXT = re.compile(r"vision_|visual\.|audio_|embed_vision\.|embed_audio\.|multi_modal_")


async def adapt(
    session: Session,
    owner: KeyPair,
    network: NetworkInfo,
    graph: CompiledGraph,
    how: Adaptation,
    learned: Callable[[CompiledGraph], Mapping[str, bytes]] = lambda adapted: {},
) -> NetworkInfo:
    """Finds the network that adapts another one in this way, or submits it.

    Args:
        learned: the first states of its adapters, if they are not new.

    Raises:
        SpecError: it cannot be adapted so.
        UsageError: the name is taken by something else, or the swarm is too small.
    """
    access = access_of(await session.status(network), graph)
    wanted = with_access(with_adapters(graph, how), access.shown())
    begun = learned(wanted)
    known = await session.look_up(wanted.name)
    if known is not None:
        theirs = from_json((await session.status(known)).graph)
        if with_access(theirs, access.shown()) != wanted or not await has_states(
            session, known, begun
        ):
            raise UsageError(
                f"there is a network {wanted.name!r} already, with other settings: choose another "
                f"name with --adapter r={how.rank},name=NAME"
            )
        return known
    _, cut = await committed(session, network, graph)
    await check_states(session, network, cut)
    guarded = access.export != ANYONE
    states, kept = await frozen_states(session, network, graph, cut, guarded=guarded)
    return await submission.submit(
        session, wanted, owner, {**states, **begun}, kept=kept, kept_in=network.state_url
    )


async def frozen_states(
    session: Session,
    network: NetworkInfo,
    graph: CompiledGraph,
    cut: Mapping[str, BlobRef],
    *,
    guarded: bool,
) -> tuple[States, dict[str, BlobRef]]:
    """The states of a commit as a network has them that does not change them.

    Returns those that are new, and those that peers have already. `guarded`: not everybody may have
    them.
    """
    nodes = map(graph.node, cut)
    kept = {node.id: cut[node.id] for node in nodes if node.param_shapes or node.buffers}
    states: dict[str, bytes | Callable[[], Awaitable[bytes]]] = {}
    for vnode in sorted(kept):
        if not graph.is_frozen(vnode):  # its state has what the optimizer knows, too
            tensors, _ = decode_state(await session.fetch(kept.pop(vnode), network.state_url))
            weights = {name: it for name, it in tensors.items() if not name.startswith(OPTIMIZER)}
            states[vnode] = encode_state(weights, 0)
        elif guarded:  # peers give it only to this network's hosts
            states[vnode] = partial(session.fetch, kept.pop(vnode), network.state_url)
    return states, kept


@dataclass(frozen=True, slots=True)
class _Place:
    """The matrices of an adapter that change some rows of a layer of a checkpoint."""

    adapter: str
    number: int
    begin: int
    rows: int
    columns: int

    def name(self, matrix: str) -> str:
        return f"{self.adapter}.{matrix}.{self.number}"


def _layers(graph: CompiledGraph, config: Mapping[str, Any]) -> dict[str, list[_Place]]:
    """What changes each layer of the checkpoint that a network came from, by `_bare` names."""
    sources = design(config).sources
    found: dict[str, list[_Place]] = {}
    for node, adapter in adapters_of(graph).items():
        sizes = matrices(graph.node(node).param_shapes)
        for number, (weight, (columns, rows)) in enumerate(sizes.items()):
            source = sources[f"{node}.{weight}"]
            place = _Place(adapter.id, number, source.begin or 0, rows, columns)
            found.setdefault(_bare(source.tensor.removesuffix(".weight")), []).append(place)
    return found


def _bare(layer: str) -> str:
    """A layer's name within the text model, which is the same for all classes of transformers."""
    return _MODEL.sub("", layer, count=1)


def _prefixes(config: Mapping[str, Any]) -> tuple[str, ...]:
    """The path of the text model in each class of transformers that loads the checkpoint."""
    family, classes = config["model_type"], config.get("architectures")
    if family in ENCODERS or (classes and not str(classes[0]).endswith(("LM", "LMHeadModel"))):
        return ("",)  # AutoModel, for embeddings
    if family == "gpt2":
        return ("transformer.",)
    if classes:
        return ("model.",)
    # Only `text_part` names no class. Of Qwen 3.5, AutoModelForCausalLM loads just that part.
    return (_MULTIMODAL, "model.") if family.startswith("qwen3_5") else (_MULTIMODAL,)


def write_adapter(
    directory: Path, graph: CompiledGraph, weights: Mapping[str, Array], files: Mapping[str, str]
) -> None:
    """Writes an adapter as `peft` does: `PeftModel.from_pretrained(model, directory)` loads it.

    Args:
        weights: of the adapters, by VNODE.NAME.
        files: of the model's checkpoint.

    Raises:
        UsageError: the network was not imported, or the directory has other files.
    """
    from safetensors.numpy import save

    check_directory(directory)
    check_imported(graph, files)
    how = next(iter(adapters_of(graph).values())).config
    rank, alpha = as_int(how["rank"]), float(how["alpha"])  # type: ignore[arg-type]
    tensors: dict[str, Array] = {}
    layers: dict[str, int] = {}  # by their names in each block, of how many parts they are
    config = parse_object(CONFIG, files[CONFIG])
    prefixes = _prefixes(config)
    for layer, places in _layers(graph, config).items():
        layers[re.sub(r".*\.\d+\.", "", layer)] = len(places)
        # Several parts of a layer have changes of their own: so its rank is theirs together.
        up = np.zeros((sum(it.rows for it in places), rank * len(places)), np.float32)
        for number, it in enumerate(places):
            columns = slice(number * rank, (number + 1) * rank)
            up[it.begin : it.begin + it.rows, columns] = weights[it.name("lora_B")]
        down = np.concatenate([weights[place.name("lora_A")] for place in places])
        for prefix in prefixes:
            tensors[f"{_PEFT}{prefix}{layer}.lora_A.weight"] = down
            tensors[f"{_PEFT}{prefix}{layer}.lora_B.weight"] = up
    joined = {layer: parts for layer, parts in layers.items() if parts > 1}
    targets: str | list[str] = sorted(layers)
    if _MULTIMODAL in prefixes:  # its vision model has layers of the same names
        paths, names = ("|".join(map(re.escape, each)) for each in (prefixes, targets))
        targets = rf"({paths})(layers\.\d+\.)?({names})"
    settings: dict[str, Any] = {
        "peft_type": "LORA",
        "task_type": "CAUSAL_LM" if any(prefixes) else "FEATURE_EXTRACTION",
        "base_model_name_or_path": None,
        "r": rank,
        "lora_alpha": alpha,
        "rank_pattern": {layer: rank * parts for layer, parts in joined.items()},
        "alpha_pattern": {layer: alpha * parts for layer, parts in joined.items()},
        "lora_dropout": 0.0,
        "bias": "none",
        "fan_in_fan_out": config["model_type"] == "gpt2",  # whose weights are (inputs, outputs)
        "target_modules": targets,
        "inference_mode": True,
    }
    directory.mkdir(parents=True, exist_ok=True)
    write_whole(directory / _WEIGHTS, save(tensors, {"format": "pt"}))
    write_whole(directory / ADAPTER_CONFIG, json.dumps(settings, indent=2).encode())


class AdapterFile:
    """An adapter as `peft` writes it.

    Attributes:
        rank, alpha: of all layers; those of a smaller rank have zeros.

    Raises:
        UsageError: the files cannot be read.
        SpecError: it changes a model in another way than p2pnet can.
    """

    def __init__(self, directory: Path) -> None:
        settings, tensors = _read(directory)
        config = LoraConfig(settings)
        self._pairs: dict[str, tuple[Array, Array, float]] = {}
        unused = 0
        for layer, (down, up) in _paired(tensors).items():
            if _NOT_FOR_TEXT.match(_bare(layer)):
                unused += 1
            else:
                self._pairs[_bare(layer)] = down, up, config.scale(layer, len(down))
        if unused:
            logger.warning("%d layers of the adapter are for images or audio, and unused", unused)
        if not self._pairs:
            raise SpecError(f"{directory} has no weights of an adapter for text")
        self.rank = max(len(down) for down, _, _ in self._pairs.values())
        self.alpha = self.rank * next(iter(self._pairs.values()))[2]

    def states(self, graph: CompiledGraph, files: Mapping[str, str]) -> dict[str, bytes]:
        """The states of a network's adapters.

        Raises:
            SpecError: the adapter is one of another model.
        """
        layers, made = _layers(graph, parse_object(CONFIG, files[CONFIG])), {}
        random = np.random.default_rng(0)
        for it in (place for places in layers.values() for place in places):
            # Where it changes nothing, it can still learn to, as a new adapter does.
            reach = it.columns**-0.5
            down = random.uniform(-reach, reach, (self.rank, it.columns)).astype(np.float32)
            made[it.name("lora_A")] = down
            made[it.name("lora_B")] = np.zeros((it.rows, self.rank), np.float32)
        for layer, (down, up, scale) in self._pairs.items():
            if layer == "lm_head":
                raise SpecError(
                    "the adapter changes the output layer (lm_head), which is not supported: merge "
                    "it into the model with peft's merge_and_unload(), and import that model"
                )
            rows = max((it.begin + it.rows for it in layers.get(layer, ())), default=0)
            if len(up) != rows or any((pair.columns,) != down.shape[1:] for pair in layers[layer]):
                raise SpecError(
                    f"the adapter changes {layer}, {list(up.shape[:1])} x {list(down.shape[1:])}, "
                    f"which {graph.name} does not have: is it one of another model?"
                )
            up = up * np.float32(scale * self.rank / self.alpha)
            for it in layers[layer]:
                made[it.name("lora_A")][: len(down)] = down
                made[it.name("lora_B")][:, : len(down)] = up[it.begin : it.begin + it.rows]
        return {
            node.id: encode_state(
                {PARAM + name: made[f"{node.id}.{name}"] for name in node.param_shapes}, 0
            )
            for node in adapters_of(graph).values()
        }


def _read(directory: Path) -> tuple[dict[str, Any], dict[str, Array]]:
    """An adapter's settings, and its tensors as float32; raises UsageError."""
    from safetensors import SafetensorError, safe_open

    try:
        text = decode_text((directory / ADAPTER_CONFIG).read_bytes())
        with safe_open(directory / _WEIGHTS, framework="pt") as file:  # numpy has no bfloat16
            tensors = {name: file.get_tensor(name).float().numpy() for name in file.offset_keys()}
    except (OSError, ValueError, MalformedError, SafetensorError) as error:
        raise UsageError(
            f"{directory} is no adapter that can be read ({error}): it needs {ADAPTER_CONFIG} "
            f"and {_WEIGHTS}, as peft writes them"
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
