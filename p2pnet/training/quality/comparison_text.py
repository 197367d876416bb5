"""Says what the result of `compare_replies` means. Sans-I/O."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from p2pnet.training.quality.paired_counts import SIGNIFICANCE
from p2pnet.training.tasks.exact_match import wilson_interval

Comparison = Mapping[str, Any]

LEARNED_SHARE_MIN = 0.5  # of the new examples
FORGOTTEN_SHARE_MAX = 0.25  # of the examples that were right, however few those are
QUESTION_KINDS = {
    "new": "new examples",
    "earlier": "earlier examples",
    "ordinary": "ordinary questions",
}
TASK_ROWS = "held_out"  # a kind that only the comparison of a task's release has
CHAT = "chat"  # a reason in `worse`: a task's model would replace a chat model
_TITLES = {TASK_ROWS: "held-out rows", **QUESTION_KINDS}


def kinds_asked(row: Comparison) -> dict[str, str]:
    """The kinds of questions that a comparison has, with their titles."""
    return {kind: title for kind, title in _TITLES.items() if kind in row and row[kind]["asked"]}


def is_only_held_out(row: Comparison) -> bool:
    """Whether the models were not compared as chat models."""
    return list(kinds_asked(row)) == [TASK_ROWS]


def share_text(counts: Comparison) -> str:
    """The later model's share of right replies, with its uncertainty."""
    right, asked = counts["after"], counts["asked"]
    low, high = wilson_interval(right, asked)
    return f"{right / asked:.1%} (95% confidence interval: {low:.1%} to {high:.1%})"


def comparison_lines(row: Comparison) -> Iterator[str]:
    """The counts, the changed replies, and any warnings."""
    yield f"{row['model']} against {row['against']}:"
    for kind, title in kinds_asked(row).items():
        yield f"    {title:<20}{_counts_text(kind, row[kind])}"
    if row["drift"] is not None:
        yield f"    {'drift':<20}{row['drift']:.2f} (KL divergence per token, on other subjects)"
    yield from remarks(row)
    for change in row["changes"]:
        yield f"{change['kind'].capitalize()}: {_one_line(change['question'])}"
        yield f"    before  {_one_line(change['before'])}"
        yield f"    now     {_one_line(change['after'])}"
    yield from (f"warning: {warning}" for warning in reply_warnings(row))


def may_be_chance(kind: str, counts: Comparison) -> bool:
    """No model writes an example's reply word for word by chance."""
    return kind in ("ordinary", TASK_ROWS) and bool(counts["p_value"] >= SIGNIFICANCE)


def _counts_text(kind: str, counts: Comparison) -> str:
    text = f"{counts['after']} of {counts['asked']} right, {counts['before']} before"
    if counts["gained"] or counts["lost"]:
        text += f": {counts['gained']} gained, {counts['lost']} lost"
        if may_be_chance(kind, counts):
            text += " (may be chance)"
        elif counts["p_value"] < SIGNIFICANCE:
            text += " (more than chance)"
    if counts["asked"] < counts["total"]:
        text += f"; a sample of {counts['total']}"
    return text


def remarks(row: Comparison) -> Iterator[str]:
    """What the counts mean, and what they leave out."""
    if TASK_ROWS in row:
        yield f"Whole replies right: {share_text(row[TASK_ROWS])}. The accuracy is per token."
    if is_only_held_out(row):
        yield "The model does a task and no longer chats, so it got no other questions."
        return
    yield "An example's reply must be word for word. Ordinary questions are model-labelled."
    if row["shortened"]:
        yield "The model is large, so it got fewer questions, and a small loss may go unnoticed."
    if not (row["ordinary"]["before"] or row["ordinary"]["after"]):
        yield "Neither model answers the easiest ordinary questions, so the rest were left out."
    if has_unasked_examples(row):
        yield "No example fits either model's context, so none was asked."
    if row["drift"] is None:
        yield "Drift needs models with the same vocabulary, and room in their context."


def has_unasked_examples(row: Comparison) -> bool:
    """Whether the models were taught examples, of which they were asked none."""
    kinds = row["new"], row["earlier"]
    return any(each["total"] for each in kinds) and not any(each["asked"] for each in kinds)


def shows_nothing(row: Comparison) -> bool:
    """Whether no question could have told the models apart, or their examples were left out."""
    ordinary = row["ordinary"]
    is_only_ordinary = list(kinds_asked(row)) in ([], ["ordinary"])
    return is_only_ordinary and (
        has_unasked_examples(row) or not (ordinary["before"] or ordinary["after"])
    )


def has_learned_little(new: Comparison) -> bool:
    """Whether these counts of the new examples deserve a warning."""
    return bool(new["after"] < LEARNED_SHARE_MIN * new["asked"])


def reply_warnings(row: Comparison) -> Iterator[str]:
    """What whoever releases the model should know."""
    if has_learned_little(new := row["new"]):
        yield (
            f"{row['model']} may have learned little: it has {new['after']} of {new['asked']} new "
            "examples right. Facts need a longer job, with rehearsal; judge a style or a task by "
            "held-out data instead"
        )
    if row["worse"]:
        yield worse_text(row)


def worse_text(row: Comparison) -> str:
    """Why a model is worse."""
    reasons = []
    for reason in row["worse"]:
        if reason == "drift":
            reasons.append(f"its replies on other subjects changed much (drift {row[reason]:.2f})")
        elif reason == CHAT:
            reasons.append("it only does a task, and no longer chats")
        else:
            counts, title = row[reason], _TITLES[reason]
            reasons.append(f"it has {counts['after']} {title} right instead of {counts['before']}")
    return f"{row['model']} {verdict_of(row)} than {row['against']}: {', and '.join(reasons)}"


def summary_text(row: Comparison) -> str:
    """One line of the counts, for lists of releases."""
    figures = [
        f"{row[kind]['after']} of {row[kind]['asked']} {title} ({row[kind]['before']} before)"
        for kind, title in kinds_asked(row).items()
    ]
    start = f"It {verdict_of(row)} than" if row["worse"] else "Against"
    drift = "" if row["drift"] is None else f"; drift {row['drift']:.2f}"
    return f"{start} {row['against']}: right on {', '.join(figures)}{drift}"


def verdict_of(row: Comparison) -> str:
    """How to say that a model with reasons in `worse` is worse."""
    return "is worse" if is_clearly_worse(row) else "may be worse"


def is_clearly_worse(row: Comparison) -> bool:
    """Whether a reason in `worse` is neither chance nor drift, a change that may be meant."""
    counted = (reason for reason in row["worse"] if reason in _TITLES)
    return CHAT in row["worse"] or any(_is_clear_loss(kind, row[kind]) for kind in counted)


def _is_clear_loss(kind: str, counts: Comparison) -> bool:
    """A test needs six examples. Training again may miss one of a few by a word, but not many."""
    if counts["p_value"] < SIGNIFICANCE:
        return True
    lost = counts["before"] - counts["after"]
    is_many = lost > 1 and lost > FORGOTTEN_SHARE_MAX * counts["before"]
    return is_many and not may_be_chance(kind, counts)


def _one_line(text: str) -> str:
    return " ".join(text.split())
