"""Describes a dataset as `p2pnet data --json` prints it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from p2pnet.base.keys import peer_id_of, sha256, short
from p2pnet.data.fitting import holds_text
from p2pnet.data.stored_records import holds_records
from p2pnet.data.token_shards import holds_tokens
from p2pnet.records.datasets import OpenDataset, source_text
from p2pnet.v1 import records_pb2


def dataset_json(dataset: OpenDataset, holders: Sequence[str]) -> dict[str, Any]:
    """Describes a dataset as `p2pnet data list --json` does. Equal data has the same `digest`."""
    ids = {"dataset_id": dataset.dataset_id, "owner": peer_id_of(dataset.about.owner)}
    return descriptor_json(dataset.about) | ids | {"keepers": sorted(holders)}


def descriptor_json(about: records_pb2.Dataset) -> dict[str, Any]:
    """Like `dataset_json`, for a descriptor that nobody has signed or stored."""
    x, y = (
        {"dtype": column.dtype, "shape": list(map(int, column.shape))} for column in about.columns
    )
    found = {
        "name": about.name,
        "dataset_id": "",
        "samples": int(about.samples),
        "size_bytes": int(about.size_bytes),
        "parts": len(about.shards),
        "x": x,
        "y": y,
        "source": source_text(about),
        "license": about.license or None,
        "owner": "",
        "keepers": [],
        "digest": sha256(b"".join(about.shards)).hex(),
    }
    if holds_tokens(about):
        found |= _tokens_json(about.tokens)
    elif holds_records(about):
        found |= {"samples": about.records.count, "records": about.records.count}
        if original := about.records.excerpt_of.dataset_id:  # its author may want no credit
            found |= {"source": f"a part of {source_text(about)}", "excerpt_of": original}
    elif holds_text(about.columns[0].dtype, tuple(about.columns[0].shape)):
        found["documents"] = about.documents or 1
    return found


def count_of(row: Mapping[str, Any]) -> tuple[int, str]:
    """How many of which unit a described dataset has. A text's `samples` are only its bytes."""
    if "documents" in row:
        return row["documents"], "document"
    return row["samples"], "record" if "records" in row else "sample"


def author_text(row: Mapping[str, Any]) -> str:
    """A listed dataset's author. Names are self-chosen, so it has the id that `members` shows."""
    key = short(row["author_node"] or row["author"])
    return f"{row['author_name']} ({key})" if row["author_name"] else key


def _tokens_json(tokens: records_pb2.Tokens) -> dict[str, Any]:
    column = {"dtype": "int64", "shape": [tokens.longest]}
    return {
        "x": column,
        "y": column,
        "tokens": tokens.count,
        "trained_tokens": tokens.trained,
        "tokenizer": "_".join(filter(None, (tokens.tokenizer, tokens.objective))),
    }
