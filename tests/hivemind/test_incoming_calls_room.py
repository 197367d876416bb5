"""Admission control limits the memory of streamed calls, in total and per caller."""

from __future__ import annotations

import random

import pytest

from p2pnet.hivemind.experts.incoming_calls import AdmissionControl, Reservation
from p2pnet.hivemind.experts.uids import CallError


def test_total_bytes_are_limited() -> None:
    room = AdmissionControl(bytes_max=100)
    for caller in ("a", "b"):
        room.enter(caller).hold(50)
    place = room.enter("c")
    with pytest.raises(CallError) as refusal:
        place.hold(1)
    assert str(refusal.value) == (
        "this gateway is busy: large calls use 100 B (0 B of them yours), the limit is 100 B "
        "(50 B per caller). Try again in a moment"
    )
    place.hold(0)
    room.check()


def test_reservation_is_replaced_then_released() -> None:
    room = AdmissionControl(bytes_max=100)
    place, other = room.enter("a"), room.enter("b")
    place.hold(50)
    place.hold(20)
    other.hold(50)
    place.hold(50)
    place.leave()
    room.enter("b").hold(0)
    room.enter("c").hold(50)
    room.check()


def test_a_caller_with_several_calls_leaves_half_to_others() -> None:
    room = AdmissionControl(bytes_max=100, calls_max=4)
    room.enter("a").hold(40)
    with pytest.raises(CallError, match=r"\(40 B of them yours\)"):
        room.enter("a").hold(11)
    with pytest.raises(CallError, match=r"2 large calls are open \(2 of them yours\)"):
        room.enter("a")
    room.enter("b").hold(50)
    room.check()


def test_a_callers_only_call_may_use_all_memory() -> None:
    room = AdmissionControl(bytes_max=100)
    place = room.enter("a")
    place.hold(10)
    place.hold(100)
    with pytest.raises(CallError, match="call with fewer samples"):
        place.hold(101)  # too large ever to fit, not merely busy
    room.check()


def test_the_number_of_calls_is_limited() -> None:
    room = AdmissionControl(calls_max=4)
    places = [room.enter(caller) for caller in "abcd"]
    with pytest.raises(CallError, match=r"4 large calls are open \(0 of them yours\)"):
        room.enter("e")
    places[0].leave()
    room.enter("e")
    room.check()


@pytest.mark.parametrize("seed", range(20), ids=lambda seed: f"seed{seed}")
def test_reservations_add_up(seed: int) -> None:
    rng = random.Random(seed)
    room = AdmissionControl(bytes_max=100, calls_max=10)
    places: list[Reservation] = []
    for _ in range(300):
        try:
            match rng.randrange(3):
                case 0:
                    places.append(room.enter(rng.choice("abc")))
                case 1 if places:
                    rng.choice(places).hold(rng.randrange(60))
                case 2 if places:
                    places.pop(rng.randrange(len(places))).leave()
        except CallError:
            pass
        room.check()
    for place in places:
        place.leave()
    for caller in "ab":
        room.enter(caller).hold(50)
    room.check()
