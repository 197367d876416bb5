"""Tokens per second and time left."""

from p2pnet.base.pace import Pace


def test_nothing_is_known_before_any_progress():
    pace = Pace(10, 2, 100.0)
    pace.advance(2, 0, 150.0)
    assert (pace.tokens_per_s, pace.seconds_left(200.0)) == (None, None)


def test_time_to_load_weights_counts_only_until_the_second_step():
    pace = Pace(10, 2, 0.0)
    pace.advance(3, 1000, 500.0)
    assert (pace.tokens_per_s, pace.seconds_left(500.0)) == (2.0, 3500.0)
    pace.advance(4, 2000, 600.0)
    pace.advance(6, 4000, 800.0)
    assert (pace.tokens_per_s, pace.seconds_left(800.0)) == (10.0, 400.0)


def test_time_left_counts_down_for_at_most_one_step():
    pace = Pace(4, 0, 0.0)
    pace.advance(1, 0, 100.0)
    assert [pace.seconds_left(now) for now in (130.0, 5000.0)] == [270.0, 200.0]
    assert pace.tokens_per_s is None


def test_run_of_unknown_length_has_a_speed_but_no_time_left():
    pace = Pace(None, 0, 0.0)
    pace.advance(1, 50, 10.0)
    assert (pace.tokens_per_s, pace.seconds_left(10.0)) == (5.0, None)
