"""`Deadlines`, compared with a linear scan of all keys."""

from __future__ import annotations

import random

from p2pnet.base.deadlines import Deadlines


def test_results_match_a_linear_scan() -> None:
    rng = random.Random(1)
    table: Deadlines[int] = Deadlines()
    plain: dict[int, float] = {}
    now = 0.0
    for _ in range(5000):
        key = rng.randrange(40)
        match rng.randrange(8):
            case 0:
                table.discard(key)
                plain.pop(key, None)
            case 1:
                now += rng.random()
                due = sorted((at, key) for key, at in plain.items() if at <= now)
                assert table.due(now) == [key for _, key in due]
                for _, key in due:
                    del plain[key]
            case _:
                plain[key] = now + 3 * rng.random()
                table.set(key, plain[key])
        assert table.next_at() == min(plain.values(), default=None)
        assert table.get(key) == plain.get(key)
        assert len(table) == len(plain)


def test_equal_deadlines_keep_their_order() -> None:
    table: Deadlines[str] = Deadlines()
    for key in "caab":
        table.set(key, 1.0)
    assert table.due(1.0) == ["c", "a", "b"]
    assert table.due(1.0) == []
