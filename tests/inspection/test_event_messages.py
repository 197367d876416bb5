"""Every documented event has a sentence, which stays plain text whatever a peer sends."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from memory_wire import keypair_of

from p2pnet.base.keys import short
from p2pnet.inspection.event_messages import sentence
from p2pnet.records.manifest import MOVING

EVENTS = Path(__file__).parents[2] / "docs/reference/events.md"
A, B = keypair_of("a").peer_id, keypair_of("b").peer_id


def test_every_event_of_the_manual_has_a_sentence() -> None:
    rows = re.findall(r"^\| ((?:`\w+`(?:, )?)+) \| ", EVENTS.read_text(), re.MULTILINE)
    names = {name for row in rows for name in re.findall(r"\w+", row)} - {"following"}
    assert len(names) > 30
    for name in names:
        assert not sentence(name, {}).startswith(name.replace("_", " ") + ":"), name


@pytest.mark.parametrize(
    ("event", "fields", "expected"),
    [
        ("member_failed", {"peer": A}, f"{short(A)} has failed"),
        (
            "relocated",
            {"network": "digits", "vnode": "fc1", "from_host": A, "to_host": B, "reason": "gone"},
            f"digits: fc1 has moved from {short(A)} to {short(B)}: gone",
        ),
        ("allocated", {"network": "n", "vnodes": ["a", "b"]}, "n: this node hosts a, b"),
        ("allocated", {"network": "n", "vnodes": []}, "n: this node hosts replicas"),
        ("refused", {"network": "n", "host": A}, f"n: {short(A)} has refused"),
        ("refused", {"peer": A}, f"This node has refused an allocation from {short(A)}"),
        ("service", {"version": 3}, "Version 3 of the service has arrived"),
        ("service", {"charter": "club"}, "A decision of the governors of club has arrived"),
        ("closed", {"reason": MOVING}, f"It has ended: {MOVING}"),
        ("of_tomorrow", {"step": 3}, "of tomorrow: step 3"),
        ("disputed", {}, "? disagree on the result of step ?"),
        (
            "waiting",
            {"network": "{peer}\x1b[2J", "reason": "{0}\n"},
            "{peer} [2J: there are too few hosts: {0} ",
        ),
    ],
)  # fmt: skip
def test_sentences(event: str, fields: dict[str, Any], expected: str) -> None:
    assert sentence(event, fields) == expected


def test_another_nodes_event_names_that_node() -> None:
    assert sentence("dropped", {"network": "n", "vnodes": ["a"]}, "X") == "n: X no longer hosts a"


def test_a_long_list_ends_in_plain_words() -> None:
    text = sentence("allocated", {"vnodes": [f"v{number}" for number in range(243)]})
    assert text.endswith("v6, v7 and 235 more")
