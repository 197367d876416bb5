"""Excerpts: a governor's copies of contributions, without some of their examples. Sans-I/O.

An excerpt takes its original's place in the training mix, so governors sign exactly what is trained
on. Its descriptor names the original and its author.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from p2pnet.base.keys import peer_id_of
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1.data_pb2 import DatasetStatus

Statuses = Mapping[str, DatasetStatus]


class Original(NamedTuple):
    """A contribution as its author has registered it."""

    author: str
    dataset_id: str
    are_chat_examples: bool


def original_of(dataset: OpenDataset, statuses: Statuses) -> Original:
    """What an excerpt was made from. Any other dataset is its own original."""
    records = dataset.about.records
    status = statuses.get(dataset.dataset_id, DatasetStatus())
    if status.original:
        author, dataset_id = status.author, status.original
    # Otherwise a member could replace another's examples, or publish under that one's name.
    elif status.by_governor and records.HasField("excerpt_of"):
        author, dataset_id = records.excerpt_of.author, records.excerpt_of.dataset_id
    else:
        author, dataset_id = peer_id_of(dataset.about.owner), dataset.dataset_id
    return Original(author, dataset_id, records.are_chat_examples)
