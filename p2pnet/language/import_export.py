"""Imports language-model checkpoints as networks.

A checkpoint's text files (config, tokenizer, chat template) are stored by peers as a dataset. Its
id is in the network's graph, so they cannot be replaced.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Literal

import numpy as np

from p2pnet.base.core import keep_latest
from p2pnet.base.keys import KeyPair, sha256
from p2pnet.client import datasets
from p2pnet.client.inference.held_release import ask_own_node
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.compute.quantization import can_quantize, quantize
from p2pnet.compute.state import PARAM, encode_state
from p2pnet.data.arrays import Samples
from p2pnet.data.shards import assemble
from p2pnet.errors import ForgedError, SpecError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.catalogue.components import find_component
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import packed_as
from p2pnet.graph.packable import USUAL_MAX_LENGTH
from p2pnet.graph.settings import MATRICES, USUAL_CLIP_NORM
from p2pnet.hops.tensors import Array
from p2pnet.language.checkpoints.checkpoint import Checkpoint, Preview
from p2pnet.language.checkpoints.model_files import FILES
from p2pnet.language.checkpoints.row_blocks import convert_rows
from p2pnet.language.export.base_model import named, without_paths
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.models.architecture import Design, Source
from p2pnet.language.models.config_json import CONFIG, ENCODERS, parse_object
from p2pnet.language.models.families import design, with_trainable_nodes
from p2pnet.language.text.tokenizer import ByteTokenizer, PretrainedTokenizer, Tokenizer
from p2pnet.records.datasets import open_dataset
from p2pnet.v1.records_pb2 import Dataset

logger = logging.getLogger(__name__)

_ROW = 4096  # bytes per sample in that dataset
FILES_BYTES_MAX = 256 << 20
_LOCAL_MODELS_MAX = 4
_local_files: dict[str, dict[str, str]] = {}  # by their digest


class States(Mapping[str, bytes]):
    """The initial states of a network's VNodes, read from a checkpoint on demand.

    Raises:
        SpecError: a tensor is missing, has the wrong shape, or would be ignored.
    """

    def __init__(self, graph: CompiledGraph, checkpoint: Checkpoint, plan: Design) -> None:
        self._shapes = {node.id: node.param_shapes for node in graph.nodes if node.param_shapes}
        self._kinds = {
            node.id: packed_as(find_component(node.id, node.type), graph.weights, node.type)
            if graph.is_frozen(node.id)
            else "float32"
            for node in graph.nodes
        }
        self._checkpoint, self._sources = checkpoint, dict[str, Source]()
        self._as_they_are = graph.weights == checkpoint.weights
        for vnode, shapes in self._shapes.items():
            for name, shape in shapes.items():
                param = f"{vnode}.{name}"
                source = self._sources[param] = checkpoint.locate(param, plan.sources[param])
                found = checkpoint.shape(source.tensor)
                if found is None:
                    raise SpecError(f"the checkpoint lacks {source.tensor}: is it complete?")
                if not source.fits(found, shape):
                    raise SpecError(
                        f"{source.tensor} has the shape {list(found)}, but by config.json "
                        f"{vnode}.{name} is {list(shape)}"
                    )
        unused = (*plan.unused, "lm_head.weight")  # if tied, a copy of the embedding
        known = [*self._sources.values(), *(checkpoint.locate("", Source(name)) for name in unused)]
        if unread := checkpoint.unread({source.tensor for source in known}):
            more = f" and {len(unread) - 1} more tensors" if unread[1:] else ""
            raise SpecError(
                f"the checkpoint has {unread[0]}{more} that a {checkpoint.config['model_type']} "
                "model with its config does not use, so it would compute something else: use a "
                "checkpoint of the unmodified architecture"
            )

    def __getitem__(self, vnode: str) -> bytes:
        tensors: dict[str, Array] = {}
        for name in self._shapes[vnode]:
            source = self._sources[f"{vnode}.{name}"]
            kind = self._kinds[vnode]
            if kind != "float32" and self._as_they_are:
                kind = self._checkpoint.kept_as(source.tensor, kind)
            shape = self._shapes[vnode][name]
            if kind != "float32" and can_quantize(shape, kind):
                if parts := self._checkpoint.read_quantized(source, kind):
                    parts = {key: source.taken(part, shape[0]) for key, part in parts.items()}
                else:
                    matrix = self._read(source, shape[0])
                    parts = convert_rows(matrix.__getitem__, shape, partial(quantize, kind=kind))
                tensors |= {f"{PARAM}{name}:{suffix}": part for suffix, part in parts.items()}
            else:
                tensors[PARAM + name] = self._read(source, shape[0])
        return encode_state(tensors, 0)

    def _read(self, source: Source, rows: int) -> Array:
        array = self._checkpoint.read(source.tensor, source.part, source.columns)
        return source.taken(array, rows)

    def __contains__(self, vnode: object) -> bool:
        return vnode in self._shapes  # Mapping's own would convert the weights

    def __iter__(self) -> Iterator[str]:
        return iter(self._shapes)

    def __len__(self) -> int:
        return len(self._shapes)


def network_of(
    checkpoint: Checkpoint | Preview,
    name: str,
    context: int = 0,
    weights: str = "",
    train: Sequence[str] = (),
    optimizer: Mapping[str, Any] | None = None,
    max_length: int | None = None,
    *,
    warns: bool = True,
    **settings: Any,
) -> tuple[CompiledGraph, Design]:
    """Compiles the network for a checkpoint; also returns the sources of its weights.

    Args:
        context: the context length in tokens; 0: the model's own.
        weights: see `Settings.weights`; "": the checkpoint's format.
        train, optimizer: see `with_trainable_nodes`; by default everything is frozen.
        max_length: see `Settings`. None: the usual one if a causal model is trained, otherwise 0.
        warns: log the design's warning, if it has one.
        settings: further keys of the spec.

    Raises:
        SpecError: the model is not supported.
    """
    from p2pnet.graph.spec import load_spec

    plan = design(checkpoint.config, context)
    if plan.warning and warns:
        logger.warning(plan.warning)
    spec, kept = plan.spec, weights or checkpoint.weights
    if max_length is None:
        is_packed = train and checkpoint.config["model_type"] not in ENCODERS
        max_length = min(spec["context"], USUAL_MAX_LENGTH) if is_packed else 0
    if train:
        fixed = plan.fixed if max_length else ()
        spec = with_trainable_nodes(spec, train, optimizer, fixed)
        frozen = {node["id"] for node in spec["nodes"] if not node.get("trainable", True)}
        if not weights and frozen <= set(fixed):
            kept = "float32"
    if max_length:
        spec = {**spec, "max_length": max_length, "batch_max": 1}
    return load_spec({"name": name, "weights": kept, **spec, **settings}), plan


def with_usual_training(graph: CompiledGraph, existing: CompiledGraph | None) -> CompiledGraph:
    """Clips gradients and exempts norms and biases from weight decay, as transformers' Trainer.

    A network that exists keeps its settings.
    """
    if existing is not None:
        return replace(graph, clip_norm=existing.clip_norm, decay=existing.decay)
    return replace(graph, clip_norm=USUAL_CLIP_NORM, decay=MATRICES)


async def has_states(
    session: Session,
    network: NetworkInfo,
    states: Mapping[str, bytes],
    compared: Callable[[str], object] = lambda vnode: None,
) -> bool:
    """Whether a network's last commit has these states. Calls `compared` after each VNode."""
    snapshot = await session.snapshot(network) if states else {}
    for vnode in states:
        if vnode not in snapshot:
            return False
        if snapshot[vnode].digest != await asyncio.to_thread(_digest, states, vnode):
            return False
        compared(vnode)
    return True


async def is_import(
    session: Session, theirs: CompiledGraph, graph: CompiledGraph, files: Mapping[str, str]
) -> bool:
    """Whether a network has the graph and text files that this import would give it."""
    if replace(theirs, tokenizer="") != graph:
        return False
    # The same model may come from another place, and earlier versions did not record its name.
    stored = without_paths(await files_of(session, theirs))
    return CONFIG in stored and _without_origin(stored) == _without_origin(files)


def _without_origin(files: Mapping[str, str]) -> dict[str, str]:
    return Provenance().added_to(named(files, ""))


def _digest(states: Mapping[str, bytes], vnode: str) -> bytes:
    return sha256(states[vnode])


async def prepare_files(
    session: Session, owner: KeyPair, files: Mapping[str, str]
) -> tuple[str, Callable[[], Awaitable[None]] | None]:
    """The id of the dataset with a checkpoint's text files, and a function that uploads it.

    The function is None if peers already store these files. Raises UsageError if they are too
    large, or if another owner has taken the dataset's name.
    """
    content = json.dumps(files, sort_keys=True).encode()
    return await prepare_bytes(session, owner, "tokenizer", content)


async def prepare_bytes(
    session: Session, owner: KeyPair, kind: Literal["tokenizer", "adapter"], content: bytes
) -> tuple[str, Callable[[], Awaitable[None]] | None]:
    """Like `prepare_files`, for any content. It is padded with spaces."""
    name = f"{kind}-{sha256(owner.public_key + content).hex()[:16]}"
    if (known := await datasets.find_own(session, owner, name)) is not None:
        return known.dataset_id, None
    packed = np.frombuffer(content, np.uint8)
    rows = -(-len(packed) // _ROW)
    padded = np.full(rows * _ROW, ord(" "), np.uint8)
    padded[: len(packed)] = packed
    samples = Samples(padded.reshape(rows, _ROW), np.zeros(rows, np.uint8))
    await datasets.check_name_free(session, owner, name)
    facts = Dataset(is_tokenizer=True) if kind == "tokenizer" else Dataset(is_adapter=True)
    facts.sources.add(reference=kind)
    dataset = await datasets.sign(owner, name, samples, facts)
    return dataset.dataset_id, partial(datasets.upload, session, dataset, samples)


async def download_bytes(session: Session, dataset_id: str, bytes_max: int, what: str) -> bytes:
    """Downloads the padded content of `prepare_bytes`. Raises as `files_of`."""
    if (held := await ask_own_node(session, dataset_id)).shards:

        async def shard(number: int) -> bytes:
            return held.shards[number]

        data = await assemble(open_dataset(held.tokenizer).about, range(len(held.shards)), shard)
    else:
        dataset, holders = await datasets.existing(session, dataset_id)
        if dataset.about.size_bytes > bytes_max:
            raise ForgedError(f"{what} is too large")
        data = await datasets.download(session, dataset, holders)
    return np.asarray(data.x, np.uint8).tobytes()


def with_local_files(graph: CompiledGraph, files: Mapping[str, str]) -> CompiledGraph:
    """The graph of a model that is not imported, with text files that `files_of` finds here."""
    name = sha256(json.dumps(files, sort_keys=True).encode()).hex()[:32]
    keep_latest(_local_files, name, dict(files), _LOCAL_MODELS_MAX)
    return replace(graph, tokenizer=name)


async def files_of(session: Session, graph: CompiledGraph) -> dict[str, str]:
    """Downloads the text files of a network's checkpoint; empty if it was not imported.

    Raises:
        NotFoundError: no peer stores them any more.
        ForgedError: the dataset is too large or has other contents.
    """
    if not graph.tokenizer:
        return {}
    if graph.tokenizer in _local_files:
        return dict(_local_files[graph.tokenizer])
    what = f"the tokenizer of {graph.name}"
    return parse_files(await download_bytes(session, graph.tokenizer, FILES_BYTES_MAX, what), what)


async def config_file_of(session: Session, graph: CompiledGraph) -> dict[str, str]:
    """Like `files_of`, but may return only config.json, which is stored before the tokenizer."""
    if graph.tokenizer in _local_files:
        return await files_of(session, graph)
    first_shard, _ = await datasets.fetch_rows(session, graph.tokenizer, slice(1))
    start = np.asarray(first_shard.x, np.uint8).tobytes().decode(errors="replace")
    try:
        text, _ = json.JSONDecoder().raw_decode('"' + start.partition(f'"{CONFIG}": "')[2])
    except ValueError:  # it ends in a later shard
        return await files_of(session, graph)
    return {CONFIG: text}


def parse_files(content: bytes, what: str) -> dict[str, str]:
    """Parses the stored text files of a checkpoint. Raises ForgedError."""
    try:
        files = json.loads(content)
    except (ValueError, RecursionError):
        files = None
    if not isinstance(files, dict) or not all(
        name in FILES and isinstance(text, str) for name, text in files.items()
    ):
        raise ForgedError(f"{what} is damaged")
    return files


async def tokenizer_of(session: Session, graph: CompiledGraph) -> Tokenizer:
    """A language model's tokenizer. Raises the same errors as `files_of`."""
    files = await files_of(session, graph)
    return await asyncio.to_thread(PretrainedTokenizer, files) if files else ByteTokenizer()


def check_imported(graph: CompiledGraph, files: Mapping[str, str]) -> None:
    """Raises UsageError for a network that did not come from a checkpoint."""
    if CONFIG not in files:
        raise UsageError(
            f"{graph.name} was not imported: only what `p2pnet import` made can become a "
            "checkpoint again. For its weights give a file: --output weights.safetensors"
        )
    if not is_design(graph, parse_object(CONFIG, files[CONFIG])):
        raise UsageError(
            f"{graph.name} has the tokenizer of an imported model but other layers, so no "
            "config.json describes it. For its weights give a file: --output weights.safetensors. "
            "A model that exports as a checkpoint starts with `p2pnet import --from-scratch`"
        )


def is_design(graph: CompiledGraph, config: Mapping[str, Any]) -> bool:
    """Whether a network, without its adapters, has the layers that a config.json describes."""
    from p2pnet.graph.spec import load_spec

    def layers(graph: CompiledGraph) -> list[object]:
        adapters = {node.id for node in adapters_of(graph).values()}
        return [
            (node.id, node.type, node.config, [ref for ref in node.inputs if ref not in adapters])
            for node in graph.nodes
            if node.id not in adapters
        ]

    try:
        spec = design(config, graph.context).spec
        return layers(load_spec({"name": graph.name, **spec})) == layers(graph)
    except SpecError:
        return False
