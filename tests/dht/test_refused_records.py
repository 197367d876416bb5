"""A record that its holders refuse is repeated less and less often."""

from __future__ import annotations

import random
from types import SimpleNamespace
from typing import Any

from p2pnet.dht.maintenance import MaintenanceSchedule


def test_retries_back_off_to_the_renewal_until_the_record_is_accepted() -> None:
    schedule = MaintenanceSchedule(random.Random(1))
    record: Any = SimpleNamespace(key=b"key", ttl_s=180.0)

    def wait_after_refusal() -> float | None:
        schedule.keep(record, 0.0)
        schedule.refused(record.key, 0.0)
        return schedule.deadline()

    assert [wait_after_refusal() for _ in range(6)] == [5, 10, 20, 40, 60, 60]
    schedule.accepted(record.key)
    assert wait_after_refusal() == 5
