"""Decides whether a job on facts is done, trains on, or has failed. Sans-I/O.

How often a fact must be repeated depends on the model and on the fact: arbitrary prices take
several times as long as names. So the `recipe` only gives a first estimate. After it, the job's
feeder asks some of the facts, and has the job `extended` while that helps.
"""

from __future__ import annotations

from collections.abc import Sequence

from p2pnet.base.text import counted
from p2pnet.log.jobs import DONE, EXTENSIONS_MAX, FAILED
from p2pnet.v1.log_pb2 import FactCheck, JobEnd

KNOWN_ENOUGH, KNOWN_MIN = 0.95, 0.9  # of the facts that were asked
_HELPFUL_LOSS_RATIO = 0.9  # the loss falls well before a whole reply is right


def end_after(checks: Sequence[FactCheck]) -> JobEnd | None:
    """How a job ends after these checks, the earliest first; None if it trains on."""
    last = checks[-1]
    would_fail = last.known < KNOWN_MIN * last.asked
    # A model first learns which replies there are, and then stays at chance for a while.
    is_early = len(checks) <= (2 if would_fail else 1)
    is_helping = is_early or _has_improved(*checks[-2:])
    lacks_new = last.new_known < KNOWN_ENOUGH * last.new_asked  # which may be few among many
    lacks_some = lacks_new or last.known < KNOWN_ENOUGH * last.asked
    if lacks_some and is_helping and len(checks) <= EXTENSIONS_MAX:
        return None
    knows = f"{last.known} of {counted(last.asked, 'fact')} asked"
    if last.new_asked:
        knows += f" ({last.new_known} of {last.new_asked} new)"
    if not would_fail:
        return JobEnd(state=DONE, detail=f"it knows {knows}")
    if is_helping:
        why = "it learns too slowly: train it again, or try a higher rank or a larger model"
    else:
        why = (
            "more steps did not help: look for similar questions with different replies, or try a "
            "higher rank or a larger model"
        )
    return JobEnd(state=FAILED, detail=f"it knows only {knows}, under {KNOWN_MIN:.0%}, and {why}")


def _has_improved(before: FactCheck, after: FactCheck) -> bool:
    return after.known > before.known or after.loss < _HELPFUL_LOSS_RATIO * before.loss
