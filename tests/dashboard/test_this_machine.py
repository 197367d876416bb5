"""The status rows of `p2pnet join`."""

from __future__ import annotations

from typing import Any

from p2pnet.dashboard.terminal.this_machine import ITEMS_NAMED_MAX, fit, rows_of


def member(name: str, **more: Any) -> dict[str, Any]:
    return {
        "name": name, "me": False, "state": "alive", "reach": "directly", "round_trip_ms": None,
        "paused": False, "cpus": 2.0, "memory_bytes": 4 << 30, **more,
    }  # fmt: skip


ME = member("…me", me=True)
TODAY = {
    "computed_s": 2460, "kept_bytes": 3 << 20, "lent_s": 18_720, "relayed_bytes": 5 << 30,
    "steps": 1204,
}  # fmt: skip


def test_a_busy_machine() -> None:
    events = [{"ms": 0, "text": text, "routine": text == "tick"} for text in ("a", "b", "c", "d")]
    view_model = {
        "members": [
            ME, member("…far", round_trip_ms=30.0), member("…near", round_trip_ms=1.5),
            member("…new"), member("…gone", state="failed"),
        ],
        "mine": {
            "hosted": [
                {"network": "digits", "vnodes": ["fc1", "out"], "step": 1204},
                {"network": "smol", "vnodes": [], "step": 5},
            ],
            "today": TODAY,
        },
        "events": [*events, {"ms": 0, "text": "it ticks", "routine": True}],
    }  # fmt: skip
    rows = rows_of(view_model)
    assert rows[:4] == [
        ("This machine", "…me, reached directly, contributes 2 CPUs and 4.0 GiB"),
        ("Swarm", "3 others: …near 1.5 ms, …far 30 ms, …new"),
        ("Hosts", "fc1, out of digits, weights of step 1,204; all of smol, for inference"),
        (
            "Today",
            "available for 5 h 12 min, computed for 41 min, 1,204 training steps, relayed 5.0 GiB, "
            "stores 3.0 MiB",
        ),
    ]
    assert [text for _, text in rows[4:]] == ["b", "c", "d"]


def test_a_member_shows_its_community_and_traffic_instead_of_hosting_nothing() -> None:
    view = {"members": [ME], "mine": {"traffic": "1 B/s up"}, "community_rows": [("Job", "lm")]}
    assert [head for head, _ in rows_of(view)] == [
        "This machine", "Job", "Swarm", "Today", "Traffic",
    ]  # fmt: skip


def test_a_machine_that_has_just_started() -> None:
    assert rows_of({}) == []
    assert rows_of({"members": [ME]}) == [
        ("This machine", "…me, contributes 2 CPUs and 4.0 GiB"),
        ("Swarm", "no other peers yet"),
        ("Hosts", "nothing yet"),
        ("Today", "just started"),
    ]


def test_a_paused_or_memoryless_machine_says_so() -> None:
    paused, small = ({**ME, "paused": True}, {**ME, "memory_bytes": 0})
    assert rows_of({"members": [paused]})[0][1] == "…me, paused: it computes nothing for others"
    assert rows_of({"members": [small]})[0][1] == "…me, contributes no memory, and so hosts nothing"


def test_a_large_swarm_takes_one_line() -> None:
    others = [member(f"…{number:08}") for number in range(5000)]
    (_, text), *_ = [row for row in rows_of({"members": [ME, *others]}) if row[0] == "Swarm"]
    assert text.startswith("5,000 others: …00000000, ")
    assert text.endswith(f" and {5000 - ITEMS_NAMED_MAX:,} more")


def test_text_is_wrapped_and_the_last_rows_are_cut_first() -> None:
    rows = [("Hosts", "one two three four"), ("Today", "much")]
    assert fit(rows, 80, 9) == rows
    assert fit(rows, 24, 9) == [
        ("Hosts", "one two"),
        ("", "three"),
        ("", "four"),
        ("Today", "much"),
    ]
    assert fit(rows, 24, 3) == [("Hosts", "one two"), ("", "three"), ("", "four")]
    assert fit(rows, 1, 0) == [("Hosts", "one two")]
