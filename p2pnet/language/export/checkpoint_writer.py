"""Streams a network's weights, with its adapters merged, into a checkpoint."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import Protocol

from p2pnet.client.exported_files import GGUF, Exported
from p2pnet.compute.quantization import INT4, INT8
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.frozen_graphs import merged_format
from p2pnet.hops.tensors import Array
from p2pnet.language.export.directory import DirectoryWriter
from p2pnet.language.export.gguf_writer import GgufWriter
from p2pnet.language.export.lora_merge import MergedWeight, merged_weights
from p2pnet.language.export.modelfile import write_modelfile
from p2pnet.language.export.provenance import Provenance
from p2pnet.language.export.staging import staged
from p2pnet.language.export.tensor_layout import Tensor
from p2pnet.language.export.weight_stream import WeightStream


class CheckpointWriter(Protocol):
    """A checkpoint format. Its methods raise OSError.

    Attributes:
        tensors: in the order in which they are written.
        size_bytes: of all tensors.
    """

    tensors: list[Tensor]
    size_bytes: int

    def begin(self, path: Path) -> None:
        """Creates the file or directory, with everything but the tensors."""

    def write(self, tensor: Tensor, weights: Mapping[str, MergedWeight]) -> None:
        """Writes the next tensor."""

    def close(self) -> None:
        """Closes its files, also after a failure."""

    def mapped(self, path: Path) -> dict[str, Array]:
        """The parameters in the finished checkpoint, memory-mapped; empty unless float32."""


async def write_checkpoint(
    path: Path,
    graph: CompiledGraph,
    stream: WeightStream,
    files: Mapping[str, str],
    weights: str = "",
    verify: Callable[[str], object] = lambda digest: None,
    progress: Callable[[int, int], object] = lambda done, total: None,
    *,
    overwrite: bool = False,
) -> Exported:
    """Writes a GGUF file with its Modelfile and licence for a .gguf path, or else a directory.

    Args:
        files: the network's text files.
        weights: their format; by default float32 in a directory, and as in `merged_graph` in GGUF.
        verify: called with the model digest; if it raises, nothing is written.
        progress: called with the number of tensors that are written, and their total.
        overwrite: replace an existing GGUF file, and the files that belong to it.

    Raises:
        UsageError: the path is in use, or the format cannot represent the model.
        ResourceError: the path cannot be written.
    """
    is_file = path.suffix.lower() == GGUF
    writer: CheckpointWriter
    if is_file:
        is_int4 = graph.weights == merged_format(graph, weights) == INT4
        wider = await _imported_in_int8(graph, stream.again()) if is_int4 else ()
        writer = await asyncio.to_thread(GgufWriter, graph, stream.groups, files, weights, wider)
    else:
        writer = await asyncio.to_thread(DirectoryWriter, graph, stream.groups, files, weights)
    waiting, arrived = deque(writer.tensors), dict[str, MergedWeight]()
    staging = staged(path, writer.size_bytes, is_file=is_file, overwrite=overwrite)
    with staging as temporary, closing(writer):
        writer.begin(temporary)  # not in a thread, which could create files after a cancellation
        while waiting:
            if all(param.name in arrived for param in waiting[0].params):
                await asyncio.to_thread(writer.write, waiting[0], arrived)
                for param in waiting.popleft().params:
                    del arrived[param.name]
                progress(len(writer.tensors) - len(waiting), len(writer.tensors))
            else:
                arrived |= merged_weights(graph, await anext(stream))
        verify(digest := await stream.digest())
    exported = Exported(writer.mapped(path), len(writer.tensors), digest)
    if is_file:
        await asyncio.to_thread(
            Provenance.of(files).write_license_beside, path, overwrite=overwrite
        )
        exported.modelfile = await asyncio.to_thread(
            write_modelfile, path, files, overwrite=overwrite
        )
    return exported


async def _imported_in_int8(graph: CompiledGraph, stream: WeightStream) -> set[str]:
    """The int8 weights that the graph does not list. GGUF's header needs each tensor's type."""
    found = {name async for some in stream for name in some if some[name].kind == INT8}
    return found - {f"{node.id}.{name}" for node in graph.nodes for name in node.in_int8}
