"""Decides when an error that persists across retries ends a training run. Sans-I/O.

One peer's report never ends a run that another peer could continue: it may be faulty or malicious.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from p2pnet.base.core import keep_latest

FAILURES_MIN = 2  # failures of one peer since the last commit before they count
PEERS_MAX = 1024


@dataclass(frozen=True, slots=True)
class _Failure:
    step: int
    tries: int
    reason: str


class RepeatedFailures:
    """The peers that have failed to compute the steps of one run."""

    def __init__(self) -> None:
        self._failures: dict[str, _Failure] = {}

    def failed(self, peer: str, step: int, reason: str) -> None:
        """Records that a peer could not compute the steps after the commit at `step`."""
        before = self._failures.get(peer)
        tries = before.tries + 1 if before is not None and before.step == step else 1
        keep_latest(self._failures, peer, _Failure(step, tries, reason), PEERS_MAX)

    def keeps_failing(self, peer: str, step: int) -> bool:
        """Whether a peer's retry after that commit has also failed."""
        failure = self._failures.get(peer)
        return failure is not None and failure.step == step and failure.tries >= FAILURES_MIN

    def final_error(self, step: int, candidates: Iterable[str]) -> str:
        """The error that ends the run after that commit; "" if the run should continue.

        It takes failed retries of two peers, or of one if there is no other candidate.

        Args:
            candidates: the peers that might still succeed, now or after they rejoin.
        """
        failed = [peer for peer in self._failures if self.keeps_failing(peer, step)]
        if not failed or (len(failed) == 1 and any(peer not in failed for peer in candidates)):
            return ""
        return f"every retry fails: {self._failures[failed[-1]].reason}"

    def forget(self) -> None:
        """Resets for a new run, whose data or settings may differ."""
        self._failures.clear()
