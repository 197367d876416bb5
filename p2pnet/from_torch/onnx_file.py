"""Exports a network as an ONNX file, using torch's exporter."""

from __future__ import annotations

import json
import logging
import warnings
from collections.abc import Mapping
from importlib.util import find_spec
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnet.base.datadir import write_shared
from p2pnet.base.installation import install_command
from p2pnet.compute.layers.module_factory import module_factory
from p2pnet.compute.layers.modules import Embedding
from p2pnet.data.labels import NAMELESS, Names
from p2pnet.errors import SpecError, UsageError
from p2pnet.graph.catalogue.components import neighbour_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array

_ONNX_BYTES_MAX = 2_000_000_000  # protobuf's limit for one file


class _NetworkModule(nn.Module):
    """The whole network, without its loss, as a single torch module."""

    def __init__(self, graph: CompiledGraph, weights: Mapping[str, Array]) -> None:
        super().__init__()
        self._graph = graph
        self._nodes = [node for node in graph.nodes if not graph.takes_target(node.id)]
        homes = [node for node in self._nodes if not node.tied]
        self._place = {node.id: place for place, node in enumerate(homes)}
        self._parts = nn.ModuleList(module_factory(node.type)(**node.config) for node in homes)
        for node, part in zip(homes, self._parts, strict=True):
            names = (*node.param_shapes, *node.buffers)
            own = {name: torch.from_numpy(weights[f"{node.id}.{name}"]) for name in names}
            part.load_state_dict(own)

    def forward(self, *inputs: Tensor) -> Tensor:
        values = dict(zip(self._graph.inputs, inputs, strict=True))
        for node in self._nodes:
            part = self._parts[self._place[node.tied or node.id]]
            taken = [values[ref] for ref in node.inputs]
            if node.tied:
                assert isinstance(part, Embedding)
                values[node.id] = part.scores(*taken)
            else:
                values[node.id] = part(*taken)
        return values[self._graph.output]


def check_onnx(graph: CompiledGraph | None = None) -> None:
    """Raises UsageError if the ONNX packages are missing, and SpecError for a remote layer."""
    if missing := [name for name in ("onnx", "onnxscript") if find_spec(name) is None]:
        raise UsageError(
            f"an ONNX file needs the package{'s' * (len(missing) > 1)} {' and '.join(missing)}: "
            f"run `{install_command('onnx')}`"
        )
    for node in graph.nodes if graph is not None else ():
        if neighbour_of(node.type):
            raise SpecError(f"{node.id} is computed by another system, so it cannot be exported")


def write_onnx(
    path: Path, graph: CompiledGraph, weights: Mapping[str, Array], names: Names = NAMELESS
) -> None:
    """Writes an ONNX file with the network's input names and a dynamic batch size.

    `names` is stored in the metadata, as the JSON lists `classes` and `columns`.

    Raises:
        UsageError: a package is missing, the network is too large, or torch cannot export it.
        SpecError: see `check_onnx`.
    """
    check_onnx(graph)
    size_bytes = sum(array.nbytes for array in weights.values())
    if size_bytes > _ONNX_BYTES_MAX:
        raise UsageError(
            f"{graph.name} has {size_bytes >> 20} MiB, too much for an ONNX file: export it as "
            ".safetensors"
        )
    given = tuple(
        torch.zeros(2, *spec.shape, dtype=getattr(torch, spec.dtype))
        for spec in graph.inputs.values()
    )
    sizes = tuple({0: torch.export.Dim("batch")} for _ in given)
    logger = logging.getLogger("torch.onnx")
    level = logger.level
    logger.setLevel(logging.ERROR)
    try:
        with warnings.catch_warnings(), torch.no_grad():
            warnings.simplefilter("ignore")
            program = torch.onnx.export(
                _NetworkModule(graph, weights).eval(),
                given,
                input_names=list(graph.inputs),
                output_names=["output"],
                dynamic_shapes=(sizes,),
                dynamo=True,
                verbose=False,
            )
    except torch.onnx.errors.OnnxExporterError as error:
        why = str(error.__cause__ or error).strip().split("\n")[0][:200]
        raise UsageError(f"torch cannot export {graph.name} as ONNX: {why}") from None
    finally:
        logger.setLevel(level)
    assert program is not None
    for node in program.model.graph.all_nodes():
        node.metadata_props.clear()  # torch's stack traces, with this machine's paths
    file = program.model_proto
    for key, known in names._asdict().items():
        if known:
            file.metadata_props.add(key=key, value=json.dumps(known, ensure_ascii=False))
    write_shared(path, file.SerializeToString())
