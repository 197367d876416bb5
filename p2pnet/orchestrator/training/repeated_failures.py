"""Decides when an error that retries repeat ends a training run. Pure.

One peer's word never ends a run that another peer could continue: it may be faulty or malicious.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from p2pnet.base.core import keep_latest

TRIES = 2  # by one peer since the last commit, before its failure counts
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
        """A peer could not compute what follows the commit of that step."""
        before = self._failures.get(peer)
        tries = before.tries + 1 if before is not None and before.step == step else 1
        keep_latest(self._failures, peer, _Failure(step, tries, reason), PEERS_MAX)

    def keeps_failing(self, peer: str, step: int) -> bool:
        """Whether a peer's retry after that commit has failed, too."""
        failure = self._failures.get(peer)
        return failure is not None and failure.step == step and failure.tries >= TRIES

    def final_error(self, step: int, candidates: Iterable[str]) -> str:
        """The error that ends the run after that commit; "": it goes on.

        That takes two peers whose retries have failed, or one if it is the only candidate.

        Args:
            candidates: the peers that may yet succeed, now or once they are back.
        """
        failed = [peer for peer in self._failures if self.keeps_failing(peer, step)]
        if not failed or (len(failed) == 1 and any(peer not in failed for peer in candidates)):
            return ""
        return f"every retry fails: {self._failures[failed[-1]].reason}"

    def forget(self) -> None:
        """Another run begins, whose data or settings may differ."""
        self._failures.clear()
