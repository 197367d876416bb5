"""A round's allowance for transfers follows measured links, and grows if it is too short."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from p2pnet.base.progress import BYTES_PER_S_MIN
from p2pnet.rounds.community.orchestrator import transfer_slack
from p2pnet.rounds.community.orchestrator.round_clock import SLOWDOWN_MAX
from p2pnet.rounds.community.orchestrator.transfer_slack import SLACK_S, TransferSlack

SIZE_BYTES = 8e9


@pytest.fixture
def slack(monkeypatch: pytest.MonkeyPatch) -> TransferSlack:
    monkeypatch.setattr(transfer_slack, "trained_values", lambda graph: 1e9)
    monkeypatch.setattr(transfer_slack, "state_bytes", lambda graph: 8)
    rates = {"fast": 1e8, "slow": 2.5e5, "lying": 1, "unmeasured": 0}
    members = {name: SimpleNamespace(up_bytes_per_s=rate) for name, rate in rates.items()}
    network: Any = SimpleNamespace(graph=None, hosts=SimpleNamespace(members=members))
    return TransferSlack(network)


@pytest.mark.parametrize(
    ("aggregator", "trainers", "rate"),
    [
        ("slow", ["fast"], 2.5e5),
        ("fast", ["slow", "slow", "fast"], 2.5e5),
        ("fast", ["lying", "fast", "unmeasured"], 1e6),
        ("fast", ["lying", "lying", "fast"], 1e6 / SLOWDOWN_MAX),
    ],
)
def test_it_follows_the_links(
    slack: TransferSlack, aggregator: str, trainers: list[str], rate: float
) -> None:
    assert slack.seconds(aggregator, trainers) == SLACK_S + SIZE_BYTES / rate


def test_it_grows_up_to_the_minimum_rate_and_shrinks_again(slack: TransferSlack) -> None:
    usual_s = slack.seconds("unmeasured", ())
    for _ in range(20):
        slack.round_ended(was_too_short=True)
    assert slack.seconds("unmeasured", ()) == SLACK_S + SIZE_BYTES / BYTES_PER_S_MIN
    for _ in range(100):
        slack.round_ended(was_too_short=False)
    assert slack.seconds("unmeasured", ()) == usual_s
