"""This node's traffic in the last minute and in this calendar month, and the monthly limit.

The file `traffic` keeps the month's total across restarts. It is written after every MiB, so a
crash loses at most that, or a second of a download.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from collections.abc import Callable
from datetime import date, datetime, timedelta
from pathlib import Path

import trio

from p2pnet.base import clock
from p2pnet.base.datadir import read_whole, write_whole
from p2pnet.base.units import format_size
from p2pnet.errors import LocalError, ResourceError
from p2pnet.net import traffic
from p2pnet.v1.control_pb2 import Traffic

logger = logging.getLogger(__name__)

UNSAVED_BYTES_MAX = 1 << 20
RATE_WINDOW_S = 60.0  # rates are averaged over this time
_FILE_BYTES_MAX = 4096
_CLOCK_SET_YEAR = 2025  # a machine without a hardware clock boots in an earlier year


class MonthlyTraffic:
    """Samples the process's counters. Runs on trio.

    Args:
        limit_bytes: of both directions together; 0 for none.
        totals: returns the bytes sent and received since the process started.
        today: returns the local date.

    Raises:
        ResourceError: there is a limit, and the file is damaged.
    """

    def __init__(
        self,
        file: Path,
        limit_bytes: int,
        totals: Callable[[], tuple[int, int]] = traffic.totals,
        today: Callable[[], date] = date.today,
    ) -> None:
        self._file, self._limit_bytes = file, limit_bytes
        self._totals, self._today = totals, today
        self._month, self._month_bytes = self._saved = self._load()
        self._samples = deque([(clock.now(), *totals())])
        self._last_error = ""

    def why_paused(self) -> str:
        """The reason to pause if the limit is reached, else ""."""
        if not 0 < self._limit_bytes <= self._month_bytes:
            return ""
        return (
            f"it has reached its monthly traffic limit of {format_size(self._limit_bytes)}, "
            f"until {self._next_month():%Y-%m-%d}"
        )

    def figures(self) -> Traffic:
        """The figures as of the last `update`."""
        (then, *before), (now, sent, received) = self._samples[0], self._samples[-1]
        passed_s = max(1.0, now - then)
        return Traffic(
            sent_bytes=sent,
            received_bytes=received,
            sent_bytes_per_s=(sent - before[0]) / passed_s,
            received_bytes_per_s=(received - before[1]) / passed_s,
            month_bytes=self._month_bytes,
            month_limit_bytes=self._limit_bytes,
            month_ends_at=round(self._next_month().timestamp()),
            sent_by_kind={kind: each.sent for kind, each in traffic.BY_KIND.items()},
            received_by_kind={kind: each.received for kind, each in traffic.BY_KIND.items()},
        )

    async def update(self, *, is_last: bool = False) -> None:
        """Adds the traffic since the last call, and saves the total if that is due."""
        now, (sent, received), was_paused = clock.now(), self._totals(), self.why_paused()
        if self._is_over(self._month):
            self._month, self._month_bytes = self._today().replace(day=1), 0
        self._month_bytes += sent + received - sum(self._samples[-1][1:])
        self._samples.append((now, sent, received))
        while self._samples[1][0] <= now - RATE_WINDOW_S:
            self._samples.popleft()
        saved_month, saved_bytes = self._saved
        is_due = self._month != saved_month or self._month_bytes >= saved_bytes + UNSAVED_BYTES_MAX
        if is_due or is_last or self.why_paused() != was_paused:
            await self._save()

    def _is_over(self, month: date) -> bool:
        """Whether a month has ended. A clock that is unset or set back a little ends none."""
        today = self._today()
        was_far_ahead = today.year >= _CLOCK_SET_YEAR and month > today + timedelta(days=62)
        return today.replace(day=1) > month or was_far_ahead

    def _next_month(self) -> datetime:
        day = self._month + timedelta(days=31)
        return datetime(day.year, day.month, 1)

    async def _save(self) -> None:
        self._saved = self._month, self._month_bytes
        data = json.dumps({"month": self._month.isoformat(), "bytes": self._month_bytes})
        try:
            await trio.to_thread.run_sync(write_whole, self._file, data.encode())
        except ResourceError as error:  # a full disk must not stop the node
            if self._limit_bytes and str(error) != self._last_error:
                logger.warning("a restart would forget some of this month's traffic: %s", error)
            self._last_error = str(error)

    def _load(self) -> tuple[date, int]:
        try:
            if (data := read_whole(self._file, _FILE_BYTES_MAX)) is not None:
                saved = json.loads(data)
                if not self._is_over(month := date.fromisoformat(saved["month"])):
                    return month, min(max(0, int(saved["bytes"])), 1 << 62)
        except (LocalError, ValueError, TypeError, KeyError, OverflowError, RecursionError):
            if self._limit_bytes:
                raise ResourceError(
                    f"{self._file} is unreadable, so --monthly-traffic cannot be kept: delete "
                    "the file to count this month's traffic from zero"
                ) from None
            logger.warning("%s is unreadable: this month's traffic counts from zero", self._file)
        return self._today().replace(day=1), 0
