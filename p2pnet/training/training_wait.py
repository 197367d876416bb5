"""Tells a job's ordinary work from a stall, when its step count stands still."""

from __future__ import annotations

from p2pnet.base.waits import Wait

COMPUTING_STEP = "its hosts compute a step"
PREPARING_DATA = "its orchestrator fetches the data, or validates"
BETWEEN_ROUNDS = "the model is being saved or tested"
# A status has only a sentence. Any other is reported as a stall.
_ORDINARY_REASONS = frozenset({
    COMPUTING_STEP,
    PREPARING_DATA,
    BETWEEN_ROUNDS,
    "the trusted nodes are loading the model and the data",
    "the machines are loading the model and the data",
    "the peers are loading the model and the data",
    "the machines are working on a round",
    "the machines' work is being verified",
    "the machines' work is being combined",
    "the next round is starting",
    "the next round waits for a newcomer's trial to be verified",
    "the next round waits for any machine to finish its replays",
    "the next round waits for more machines to finish their replays",
    "the next round waits for a trusted node to finish its replays, since its speed sets the "
    "deadlines",
})  # fmt: skip


class TrainingWait(Wait):
    """The wait for a job's next step."""

    def work_text(self) -> str:
        why = self.why
        return why if why in _ORDINARY_REASONS else ""
