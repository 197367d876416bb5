"""False hints of a newer charter cost few lookups, and do not delay a trusted node's."""

from p2pnet.community.policies.charter_hints import CharterHints


def test_false_hints_back_off_but_a_trusted_one_is_followed_at_once() -> None:
    hints, lookups = CharterHints(), []
    assert not hints.take_due(0)
    for now in range(200):
        hints.heard(is_trusted=False)
        lookups += [now] * hints.take_due(now)
    assert lookups == [0, 1, 3, 7, 15, 31, 63, 123, 183]
    hints.heard(is_trusted=True)
    assert hints.take_due(200)
    assert not hints.take_due(201)
    hints.adopted()
    assert hints.take_due(202)
