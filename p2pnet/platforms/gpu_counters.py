"""Reads the load on GPUs from Windows's performance counters, as Task Manager does."""

from __future__ import annotations

import logging
import os
import re
from collections import defaultdict
from collections.abc import Mapping
from typing import Any

logger = logging.getLogger(__name__)

_COUNTER = r"\GPU Engine(*)\Utilization Percentage"
# Such as pid_812_luid_0x00000000_0x0000C2F1_phys_0_eng_0_engtype_3D
_INSTANCE = re.compile(r"pid_(?P<pid>\d+)_luid_(?P<card>\w+)_eng_(?P<engine>\d+_engtype_.*)")
_COMPUTING_ENGINE = re.compile("3d|graphics|compute|cuda", re.IGNORECASE)  # not video, or copies


class GpuCounters:
    """A query that stays open for as long as this process runs."""

    def __init__(self) -> None:
        self._query: Any = None
        self._counter: Any = None
        self._has_warned = False

    def other_programs_load(self) -> float:
        """Other programs' share of this process's GPU since the last call; 0 if it is unknown."""
        import pywintypes

        try:
            return _other_programs_share(self._percentages())
        except pywintypes.error as error:
            if not self._has_warned:
                self._has_warned = True
                logger.warning(
                    "Windows did not report the GPU's load (%s): if a game does not pause this "
                    "node, run `p2pnet pause`",
                    error,
                )
            return 0.0

    def _percentages(self) -> Mapping[str, float]:
        import win32pdh

        if self._query is None:
            self._query = win32pdh.OpenQuery()
        if self._counter is None:
            self._counter = win32pdh.AddEnglishCounter(self._query, _COUNTER)
            win32pdh.CollectQueryData(self._query)
            return {}  # a rate needs two samples
        win32pdh.CollectQueryData(self._query)
        return dict(win32pdh.GetFormattedCounterArray(self._counter, win32pdh.PDH_FMT_DOUBLE))


def _other_programs_share(percentages: Mapping[str, float]) -> float:
    """Of the busiest engine. All cards count until this process has opened one."""
    own_cards: set[str] = set()
    by_engine = defaultdict[tuple[str, str], float](float)
    for instance in filter(None, map(_INSTANCE.fullmatch, percentages)):
        if int(instance["pid"]) == os.getpid():
            own_cards.add(instance["card"])
        elif _COMPUTING_ENGINE.search(instance["engine"]):
            by_engine[instance["card"], instance["engine"]] += percentages[instance.string]
    loads = (load for (card, _), load in by_engine.items() if card in own_cards or not own_cards)
    return min(1.0, max(loads, default=0.0) / 100)
