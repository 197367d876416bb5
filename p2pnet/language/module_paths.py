"""The paths by which transformers and PEFT know a network's linear layers."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from p2pnet.client.session import Session
from p2pnet.graph.catalogue.shapes import matrices
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.target_modules import ModulePaths, adaptable_modules
from p2pnet.language.import_export import config_file_of, is_design
from p2pnet.language.models.config_json import CONFIG, parse_object
from p2pnet.language.models.families import design

# Prefixes of layer names, which depend on the class that loaded the model.
_MODEL = re.compile(r"(?:(?:model|language_model|transformer|bert|roberta|mpnet)\.)*")


def bare_path(module: str) -> str:
    """A module's path within the text model, whichever transformers class loaded it."""
    return _MODEL.sub("", module, count=1)


def module_paths(graph: CompiledGraph, config: Mapping[str, Any]) -> ModulePaths:
    """The `bare_path` of each weight that can be adapted, in the model of this config.json."""
    sources = design(config).sources
    weights = [
        f"{node}.{name}"
        for node in adaptable_modules(graph, {})
        for name in matrices(graph.node(node).param_shapes)
    ]
    return {name: bare_path(sources[name].tensor.removesuffix(".weight")) for name in weights}


async def module_paths_of(session: Session, graph: CompiledGraph) -> ModulePaths:
    """Downloads a network's config.json for its `module_paths`; empty if it was not imported."""
    files = await config_file_of(session, graph) if graph.tokenizer else {}
    if CONFIG not in files:
        return {}
    config = parse_object(CONFIG, files[CONFIG])
    return module_paths(graph, config) if is_design(graph, config) else {}
