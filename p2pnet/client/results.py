"""Types for the results of a community's main job. They are plain dicts, as `--json` prints them.

The help of each command explains the keys.
"""

from typing import Any, NotRequired, TypedDict


class Community(TypedDict):
    """The result of `p2pnet community create`. Members join with its `link`."""

    charter: str
    name: str
    link: str
    private: bool
    flags: list[str]
    scope: str
    dns_records: list[str]
    trusted: list[str]
    outsiders: int
    invitation: NotRequired[dict[str, Any]]
    share: NotRequired[float]
    proposal: NotRequired[str | None]


class Score(TypedDict):
    """A validation."""

    step: int
    loss: float
    accuracy: float | None
    reward: NotRequired[float]


class Job(TypedDict):
    """A row of `p2pnet jobs`."""

    network: str
    network_id: str
    state: str
    detail: str
    waits_for: list[str]
    feeder: str
    began: str
    dataset: str
    epochs: int
    step: int
    steps: int | None
    steps_done: int
    seconds_left: float | None
    progress: str
    setback: str
    advice: str
    model_digest: str | None
    scores: list[Score]
    best: Score | None
    kept: list[int]
    after: NotRequired[str]
    earlier_failure: NotRequired[str | None]
    rehearsal: NotRequired[int]
    rollouts: NotRequired[list[dict[str, Any]]]
    reward_gain: NotRequired[float | None]


class Counts(TypedDict):
    """How many questions of one kind two models have right."""

    total: int
    asked: int
    before: int
    after: int
    gained: int
    lost: int
    p_value: float


class ChangedReply(TypedDict):
    """Two models' replies to a question that only one has right."""

    kind: str
    question: str
    before: str
    after: str


class Comparison(TypedDict):
    """The result of `p2pnet evaluate --against`."""

    model: str
    against: str
    new: Counts
    earlier: Counts
    ordinary: Counts
    drift: float | None
    shortened: bool
    worse: list[str]
    learned_little: bool
    changes: list[ChangedReply]


class Proposal(TypedDict, total=False):
    """The result of `p2pnet propose`. With `compare_only` it has only the first four keys."""

    name: str
    step: int
    release_number: int | None
    comparison: dict[str, Any] | None
    id: str
    charter: str
    decision: str
    proposed_at_ms: int
    proposer: str
    why: str
    signatures: list[str]
    stage: str
    lapses_at_ms: int
    missing: str
    objections: dict[str, str]
    changes: dict[str, Any]
    warnings: list[Any]
    names: dict[str, str]
    data: dict[str, Any]
    title: str
    displaces: list[str]
    accumulates_for: list[str]
    migrates: bool
    migrated: list[dict[str, Any]]


class Reply(TypedDict):
    """A language model's reply to one row.

    Only a label has a `probability`. The `problem` is "empty" or "too_long" for an input that got
    no reply, and "cut_off" for a reply that has not ended.
    """

    text: str
    probability: float | None
    problem: str | None


class InferredTable(TypedDict):
    """The result of `p2pnet infer` with a language model."""

    shape: list[int]
    seconds: float
    missing: list[dict[str, Any]]
    rows: int
    added: list[str]
    resumed: int
    empty: int
    too_long: int
    cut_off: int
