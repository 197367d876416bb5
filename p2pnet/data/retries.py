"""Retries a download's requests with exponential backoff, for as long as they make progress."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TypeVar

from p2pnet.base.backoff import Backoff
from p2pnet.base.tasks import check_cancelled

T = TypeVar("T")

DOWNLOAD_TRIES = 5  # in a row, without any progress
DOWNLOAD_RETRY_S, DOWNLOAD_RETRY_MAX_S = 0.2, 5.0
_CANCEL_POLL_S = 0.1


def with_retries(
    attempt: Callable[[], T],
    retry_after_s: Callable[[Exception], float | None],
    *,
    progress: Callable[[], int] = lambda: 0,
    on_retry: Callable[[Exception, float], object] = lambda error, wait_s: None,
) -> T:
    """Calls `attempt` until it succeeds. Raises its error once that is final, or after all tries.

    Args:
        retry_after_s: the least time to wait after an error; None if the error is final.
        progress: the bytes that have arrived. The count of tries restarts at each new maximum.
        on_retry: called with the error and the time to wait, before each wait.
    """
    backoff = Backoff(DOWNLOAD_RETRY_S, DOWNLOAD_RETRY_MAX_S)
    tries = furthest = 0
    while True:
        check_cancelled()
        try:
            return attempt()
        except Exception as error:
            tries = 1 if progress() > furthest else tries + 1
            furthest = max(furthest, progress())
            if tries >= DOWNLOAD_TRIES or (least_s := retry_after_s(error)) is None:
                raise
            wait_s = max(least_s, backoff.failed())
            on_retry(error, wait_s)
        _sleep(wait_s)


def _sleep(duration_s: float) -> None:
    """Like `time.sleep`, but ends when the call that it serves is cancelled."""
    until = time.monotonic() + duration_s
    while (left_s := until - time.monotonic()) > 0:
        check_cancelled()
        time.sleep(min(left_s, _CANCEL_POLL_S))
