"""What a GRPO job's rollouts show, and what to change if it cannot learn from them. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from p2pnet.log.jobs import add_rollouts
from p2pnet.v1.log_pb2 import Objective
from p2pnet.v1.pnode_pb2 import RolloutTotals

ADVICE_GROUPS_MIN = 16  # fewer may all lack a signal by chance


def advice_on(rounds: Sequence[RolloutTotals], terms: Objective) -> Iterator[str]:
    """Yields a sentence for each problem that the latest rounds have."""
    from p2pnet.language.objectives.rewards import requires_end

    last = RolloutTotals()
    for totals in reversed(rounds):
        add_rollouts(last, totals)
        if last.groups >= ADVICE_GROUPS_MIN:
            break
    else:
        return
    remedy = (
        f"raise --reply-length above {terms.reply_tokens}, within the adapter's --max-length, or "
        "ask for short answers in the prompts"
    )
    must_end = requires_end(terms.reply_tokens)
    if must_end and last.cut_off == last.replies:
        yield f"every reply is cut off and scores 0, so nothing is learned: {remedy}"
        return
    if 2 * last.cut_off > last.replies:
        yield f"most replies are cut off{' and score 0' if must_end else ''}: {remedy}"
    if last.groups_without_signal < last.groups:
        return
    if not last.reward:
        yield (
            "no reply earns a reward, so nothing is learned: check the answers with `p2pnet data "
            "preview --reward`, add easier prompts, or also reward the format with a pattern"
        )
    elif last.reward >= last.replies:
        yield "every reply earns the full reward, so nothing more is learned: use harder prompts"
    else:
        yield (
            "all replies to a prompt earn the same reward, so nothing is learned: raise "
            "--temperature or --group-size"
        )
