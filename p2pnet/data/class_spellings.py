"""Merges the classes of numbered labels that are spellings of each other. Sans-I/O."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

import numpy as np

from p2pnet.base.command_advice import UnclearSpellingsError
from p2pnet.data.arrays import Samples
from p2pnet.data.label_spellings import merge_spellings
from p2pnet.data.labels import as_known, remap_labels


def with_merged_classes(
    samples: Samples, known: Sequence[str], place: str, merges: bool | None
) -> tuple[Samples, list[str]]:
    """Applies `merge_spellings`. Also returns what the user is to be told.

    Args:
        known: a network's classes.
        place: the samples' file. Without one, common spellings stay apart.
        merges: the user's choice, if there is one.

    Raises:
        UnclearSpellingsError: a file needs that choice.
    """
    x, y, names = samples
    labels = [as_known(label, known) for label in names.classes]
    rows = Counter[str]()
    for label, count in zip(labels, np.bincount(y.reshape(-1), None, len(labels)), strict=True):
        rows[label] += int(count)
    merging = merge_spellings(rows, known, {} if merges is None else dict.fromkeys(rows, merges))
    if merging.unclear and place:
        raise UnclearSpellingsError(place, *merging.unclear[0])
    if merging.usual:
        labels = [merging.usual.get(label, label) for label in labels]
        classes = tuple(sorted(set(labels)))
        samples = Samples(x, remap_labels(y, labels, classes, ""), names._replace(classes=classes))
    return samples, merging.notes(rows)
