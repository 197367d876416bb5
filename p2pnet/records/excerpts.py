"""Excerpts: a governor's copies of contributions, without some of their examples. Sans-I/O.

An excerpt takes its original's place in the training mix, so governors sign exactly what is trained
on, and nodes of any version train on the same. Its `source` names the original and its author.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import NamedTuple

from p2pnet.base.keys import peer_id_of
from p2pnet.records.datasets import OpenDataset
from p2pnet.v1.data_pb2 import DatasetStatus

_RECORD_COUNT = re.compile(r"^records/\d+ count=\d+ ")
_EXCERPT = re.compile(r"^excerpt:(\w+) \+ ([0-9a-f]{32}) \+ ")

Statuses = Mapping[str, DatasetStatus]


class Original(NamedTuple):
    """A contribution as its author has registered it. `origin` is, for example, a file's name."""

    author: str
    dataset_id: str
    origin: str

    @property
    def excerpt_origin(self) -> str:
        """The origin of its excerpts, in which `has_source` finds it."""
        return f"excerpt:{self.author} + {self.dataset_id} + {self.origin}"


def original_of(dataset: OpenDataset, statuses: Statuses) -> Original:
    """What an excerpt was made from. Any other dataset is its own original."""
    origin = _RECORD_COUNT.sub("", dataset.about.source)
    status = statuses.get(dataset.dataset_id, DatasetStatus())
    # Otherwise a member could replace another's examples, or publish under that one's name.
    if status.by_governor and (match := _EXCERPT.match(origin)):
        return Original(match[1], match[2], origin[match.end() :])
    return Original(peer_id_of(dataset.about.owner), dataset.dataset_id, origin)


def without_author(origin: str) -> str:
    """An origin as it may be published, even if its author has opted out of the credits."""
    return _EXCERPT.sub("a part of ", origin)
