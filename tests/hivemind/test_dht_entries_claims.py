"""One gateway at a time announces an expert, and another takes over when it is gone."""

from __future__ import annotations

from dataclasses import replace
from math import inf
from typing import Any

import pytest

from p2pnet.hivemind.swarm.dht_entries import (
    ENTRY_REFRESH_S,
    ENTRY_VALID_S,
    OUTLAST_S_MAX,
    UIDS_AT_ONCE,
    UIDS_MAX,
    Claims,
    Found,
    expert_records,
    grid_holder,
    grid_record,
)

UID = "ffn.0.3"
A, B, C = (f"Qm{letter * 44}" for letter in "ABC")


def offering(*uids: str) -> Claims:
    claims = Claims(B)
    claims.offer(uids, 100)
    return claims


def renewed(claims: Claims, now: float, holder: str = "") -> bool:
    """Whether the due claim on UID is stored, given that the DHT names `holder`."""
    assert claims.due(now) == [UID]
    found = {UID: Found(holder, now + 1, {})} if holder else {}
    stored, _ = claims.resolve([UID], found, now)
    assert stored in ([], expert_records(UID, B, now + ENTRY_VALID_S))
    claims.check()
    return bool(stored)


def test_an_unclaimed_expert_is_claimed_and_renewed() -> None:
    claims = offering(UID)
    assert renewed(claims, 100)
    assert claims.due(101) == []
    assert claims.deadline() == 100 + ENTRY_REFRESH_S
    assert renewed(claims, 103, B)
    assert renewed(claims, 106)  # the record was lost


@pytest.mark.parametrize("other", [A, C], ids=["lower", "higher"])
def test_another_gateways_claim_is_respected_until_it_expires(other: str) -> None:
    claims = offering(UID)
    assert not renewed(claims, 100, other)
    assert not renewed(claims, 103, other)
    assert renewed(claims, 106)
    assert renewed(claims, 109, B)


def test_the_lower_peer_id_wins_a_simultaneous_claim() -> None:
    claims = offering(UID)
    assert renewed(claims, 100)
    assert renewed(claims, 103, C)
    assert not renewed(claims, 106, A)
    assert not renewed(claims, 109, C)  # the claim was given up


def test_standby_is_reported_once_per_holder() -> None:
    claims = offering(UID, "x.0", "y.0")
    found = {UID: Found(A, 105, {}), "x.0": Found(A, 105, {}), "y.0": Found(C, 105, {})}
    assert claims.resolve(list(found), found, 100) == ([], {A: [UID, "x.0"], C: ["y.0"]})
    assert claims.resolve(list(found), found, 103) == ([], {})
    assert claims.resolve([UID], {UID: Found(C, 110, {})}, 106) == ([], {C: [UID]})


@pytest.mark.parametrize("garbage", [None, 7, "x", "é" * 46, ["x.0", A], b"\xff", {"a": 1}])
def test_garbage_is_no_claim_and_is_overwritten(garbage: object) -> None:
    claims = offering(UID)
    claims.due(100)
    stored, lost = claims.resolve([UID], {UID: Found(garbage, 400, {})}, 100)
    first, *rest = expert_records(UID, B, 100 + ENTRY_VALID_S)
    assert stored == [replace(first, expires_unix_s=401), *rest]
    assert not lost
    assert renewed(claims, 103, B)


def test_sub_keys_under_a_uid_are_garbage_too() -> None:
    claims = offering(UID)
    found = {UID: Found(None, 400, {"a": Found(A, 300, {})})}
    stored, lost = claims.resolve([UID], found, 100)
    assert stored[0].expires_unix_s == 401
    assert not lost


@pytest.mark.parametrize("expires", [105.0, 100 + OUTLAST_S_MAX, inf])
def test_garbage_with_a_near_or_distant_expiry_changes_nothing(expires: float) -> None:
    claims = offering(UID)
    found = {UID: Found("x", expires, {})}
    assert claims.resolve([UID], found, 100) == (expert_records(UID, B, 100 + ENTRY_VALID_S), {})


def test_garbage_under_one_uid_does_not_affect_others() -> None:
    claims = offering(UID, "x.0", "y.0")
    found = {"x.0": Found(A, 105, {}), UID: Found("x", 400, {})}
    stored, lost = claims.resolve([UID, "x.0", "y.0"], found, 100)
    assert lost == {A: ["x.0"]}
    assert [item.key for item in stored] == [UID, "ffn.0.", "y.0", "y.0."]
    assert [item.expires_unix_s for item in stored] == [401, 112, 112, 112]


@pytest.mark.parametrize("uid", ["mlp.0", "ffn.0.3"])
def test_the_beam_search_record_survives_garbage(uid: str) -> None:
    _, beside, *_ = expert_records(uid, A, 7)
    assert grid_record(uid).key == beside.key
    for value in (beside.value, list(beside.value)):
        found = Found(None, 7, {beside.subkey: Found(value, 7, {}), "x": Found(None, 7, {})})
        assert grid_holder(uid, found) == A
    for value in (None, "x", A, (uid,), ("x.0", A), (uid, "x"), (uid, None), {"a": 1}, (uid, A, 1)):
        assert grid_holder(uid, Found(None, 7, {beside.subkey: Found(value, 7, {})})) == ""
    assert grid_holder(uid, None) == ""
    assert grid_holder(uid, Found(A, 7, {})) == ""


def test_a_restarted_gateway_resumes_its_claim() -> None:
    assert renewed(offering(UID), 100, B)


def test_a_result_for_a_withdrawn_expert_is_ignored() -> None:
    claims = offering(UID)
    claims.due(100)
    claims.offer((), 100)
    assert claims.resolve([UID], {}, 100) == ([], {})
    assert claims.deadline() is None


def test_all_claims_are_rechecked_after_a_daemon_restart() -> None:
    claims = offering(UID)
    assert renewed(claims, 100)
    claims.renew_all(101)
    assert renewed(claims, 101)


def test_a_claim_is_kept_when_another_network_comes() -> None:
    claims = offering(UID)
    assert renewed(claims, 100)
    claims.offer((UID, "x.0"), 101)
    assert claims.due(101) == ["x.0"]


@pytest.mark.medium
def test_lookups_are_rate_limited() -> None:
    claims = offering(*(f"x.{number}" for number in range(UIDS_MAX + 1)))
    asked: list[str] = []
    while uids := claims.due(100):
        assert len(uids) <= UIDS_AT_ONCE
        asked += uids
    assert len(asked) == len({*asked}) == UIDS_MAX
    deadline = claims.deadline()
    assert deadline is not None
    assert deadline > 100 + 100 * ENTRY_REFRESH_S


@pytest.mark.parametrize(
    ("uid", "records"),
    [
        ("mlp.0", {("mlp.0", None): "P", ("mlp.0.", -1): ("mlp.0", "P")}),
        ("ffn.0.3", {("ffn.0.3", None): "P", ("ffn.0.", 3): ("ffn.0.3", "P")}),
        (
            "x.1.2.3",
            {
                ("x.1.2.3", None): "P",
                ("x.1.2.", 3): ("x.1.2.3", "P"),
                ("x.1.", 2): ("x.1.2.3", "P"),
            },
        ),
    ],
)
def test_records_match_hiveminds(uid: str, records: dict[Any, Any]) -> None:
    stored = expert_records(uid, "P", 7)
    assert {(one.key, one.subkey): one.value for one in stored} == records
    assert all(one.expires_unix_s == 7 for one in stored)
