"""Exports networks whose states are in this process."""

import asyncio
from collections.abc import Mapping
from pathlib import Path

from p2pnet.client.exported_files import Exported
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.language.export.checkpoint_writer import write_checkpoint
from p2pnet.language.export.weight_stream import WeightStream


def stream_of(states: Mapping[str, bytes]) -> WeightStream:
    async def fetch(vnode: str) -> bytes:
        return states[vnode]

    return WeightStream(states, fetch)


def export(
    path: Path,
    graph: CompiledGraph,
    states: Mapping[str, bytes],
    files: Mapping[str, str],
    weights: str = "",
) -> Exported:
    """Writes a directory or a GGUF file, with the adapters merged."""
    return asyncio.run(write_checkpoint(path, graph, stream_of(states), files, weights))


def hub_snapshot(cache: Path) -> Path:
    """Creates the directory into which ann/tiny would be downloaded."""
    path = cache / "models--ann--tiny" / "snapshots" / ("a" * 40)
    path.mkdir(parents=True)
    return path
