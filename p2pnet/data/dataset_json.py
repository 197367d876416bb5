"""Describes a dataset as `p2pnet data --json` prints it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any

from p2pnet.base.keys import peer_id_of, sha256
from p2pnet.data.fitting import holds_text
from p2pnet.data.stored_documents import documents_info
from p2pnet.data.stored_records import holds_records, records_info
from p2pnet.data.token_shards import TokenInfo, holds_tokens, token_info
from p2pnet.errors import NewerError
from p2pnet.records.dataset_sources import split_license
from p2pnet.records.datasets import OpenDataset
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
        "parts": len(about.parts),
        "x": x,
        "y": y,
        "source": about.source,
        "owner": "",
        "keepers": [],
        "digest": sha256(b"".join(about.parts)).hex(),
    }
    if holds_tokens(about):
        with suppress(NewerError):  # it is still listed
            found |= _tokens_json(token_info(about))
    elif holds_records(about):
        with suppress(NewerError):
            count, source = records_info(about)
            found |= {"samples": count, "records": count, "source": source}
    elif holds_text(about.columns[0].dtype, tuple(about.columns[0].shape)):
        found["documents"], found["source"] = documents_info(about) or (1, about.source)
    found["source"], found["license"] = split_license(str(found["source"]))
    return found


def count_of(row: Mapping[str, Any]) -> tuple[int, str]:
    """How many of which unit a described dataset has. A text's `samples` are only its bytes."""
    if "documents" in row:
        return row["documents"], "document"
    return row["samples"], "record" if "records" in row else "sample"


def _tokens_json(info: TokenInfo) -> dict[str, Any]:
    column = {"dtype": "int64", "shape": [info.totals.longest]}
    return {
        "x": column,
        "y": column,
        "source": info.source,
        "tokens": info.totals.tokens,
        "trained_tokens": info.totals.trained,
        "tokenizer": info.tokenizer,
    }
