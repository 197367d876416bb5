"""Decides whether a GRPO job has improved its model. Sans-I/O.

The rewards of its own rollouts cannot show that: they may rise while the likeliest reply gets
worse. So greedy replies are scored: before the job by its user, and after it by its feeder.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pnet.base.text import counted
from p2pnet.data.arrays import Samples
from p2pnet.v1 import log_pb2

# Without validation data, a longer job is judged by more of its own prompts.
CHECKED_PROMPTS_MIN, CHECKED_PROMPTS_MAX, CHECKED_PROMPTS_SHARE = 32, 256, 0.1


def checked_prompts(job: log_pb2.JobBegin, data: Samples) -> Samples:
    """The prompts that are asked, out of the job's validation data or else its training data."""
    count = CHECKED_PROMPTS_MAX
    if not job.validation:
        share = round(CHECKED_PROMPTS_SHARE * job.steps * job.batch_size)
        count = min(count, max(CHECKED_PROMPTS_MIN, share))
    rows = np.linspace(0, len(data.y) - 1, min(count, len(data.y)), dtype=int)
    return Samples(data.x[rows], data.y[rows])


def describe_change(job: log_pb2.JobBegin, end_score: log_pb2.JobScore) -> str:
    """Says whether a job's reward has risen, and what to try if it has not."""
    before, after = 1 - job.start_score.loss, 1 - end_score.loss
    prompts = counted(end_score.answers, "held-out prompt" if job.validation else "prompt")
    if after > before:
        return f"its reward on {prompts} has risen from {before:.2f} to {after:.2f}"
    remedy = "try more --epochs or a larger --group-size" if before < 1 else "use harder prompts"
    return (
        f"its reward on {prompts} was {before:.2f} before the job, and is {after:.2f} now: read "
        f"its replies, and {remedy}"
    )


def has_not_improved(job: Mapping[str, Any] | None) -> bool:
    """Whether a job, as `job_json` describes it, has ended without a higher reward."""
    gain = (job or {}).get("reward_gain")
    return gain is not None and gain <= 0
