"""Which allocations a host accepts, under whose claim, and what survives a restart."""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Any

import pytest
from claims import Log
from memory_wire import keypair_of
from scale import SCALE
from small_network import small_graph
from tenancy_rig import GRAPH, ME, SIZE_BYTES, VNODES, WALL_MS, Rig, dump, limits, request_for

from p2pnet.base import keys
from p2pnet.base.core import Tick
from p2pnet.errors import LocalError, RefusedError
from p2pnet.log.timings import ALLOCATE_WAIT_S, PREFETCH_WAIT_S, QUIET_S
from p2pnet.v1 import common_pb2, log_pb2, pnode_pb2, records_pb2
from p2pnet.vnode.hosting import claims as standing
from p2pnet.vnode.hosting.claims import WAITING_CALLS_MAX, unseal_position
from p2pnet.vnode.hosting.tenancy import ORPHANED_S, READ_AGAIN_S, READS_MAX, UNHOSTED_MAX, Tenancy
from p2pnet.vnode.hosting.tenancy_events import (
    Asked,
    Begin,
    ClaimPresented,
    Draining,
    End,
    LogRead,
    LogReadFailed,
    NotPersisted,
    Persist,
    ReadLog,
    Reply,
)

HERE = dict.fromkeys(VNODES, ME)
AWAY = dict.fromkeys(VNODES, "other")


def test_decided_claim_is_persisted_before_the_reply() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    ask = rig.allocate(log, log.claim("boss", HERE))
    claim = log.entries[0]
    assert rig.reads == [ReadLog(log.network_id, log.manifest, 1, (), claim)]
    assert rig.reads[0].at_least == 1
    assert not rig.replies, "answered before the log was asked"
    rig.answer_reads()
    assert [type(effect) for effect in rig.effects] == [ReadLog, Persist, Begin, Reply]
    assert rig.code(ask) == ""
    assert rig.hosted() == [(keypair_of("boss").peer_id, 1)]
    rig.core.check_call(log.network_id, 1, "fc1", rig.now)


def signed_again(
    claim: common_pb2.Signed, by: str, change: Callable[[log_pb2.LogEntry], None]
) -> common_pb2.Signed:
    entry = log_pb2.LogEntry.FromString(claim.payload)
    change(entry)
    return keypair_of(by).sign(keys.LOG_ENTRY, entry.SerializeToString(deterministic=True))


def renumbered(claim: common_pb2.Signed, term: int) -> common_pb2.Signed:
    def change(entry: log_pb2.LogEntry) -> None:
        entry.claim.term = term

    return signed_again(claim, "boss", change)


OTHER = Log(small_graph(name="other"))
OTHER_CLAIM = OTHER.claim("boss", HERE)

# Changes to a valid request, and the expected refusal.
REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "another network's id": ({"network_id": "0" * 32}, "BAD_REQUEST"),
    "another graph": ({"graph": small_graph(seed=9).to_json()}, "BAD_REQUEST"),
    "no graph": ({"graph": b"{}"}, "BAD_REQUEST"),
    "no VNodes": ({"vnodes": []}, "BAD_REQUEST"),
    "an unknown VNode": ({"vnodes": [*VNODES, "fc9"]}, "BAD_REQUEST"),
    "a VNode twice": ({"vnodes": [*VNODES, VNODES[0]]}, "BAD_REQUEST"),
    "fewer VNodes than the claim says": ({"vnodes": VNODES[1:]}, "BAD_REQUEST"),
    "no lease": ({"lease_s": 0}, "BAD_REQUEST"),
    "a lease for ever": ({"lease_s": 10**6}, "BAD_REQUEST"),
    "another epoch than the claim's": ({"term": 2}, "BAD_REQUEST"),
    "no claim": ({"claim": common_pb2.Signed()}, "BAD_REQUEST"),
    "another network's claim": ({"claim": OTHER_CLAIM}, "BAD_REQUEST"),
    "another network's manifest": ({"manifest": OTHER.manifest}, "BAD_REQUEST"),
    "somebody else's claim": ({"by": "rival"}, "BAD_REQUEST"),
    "a claim without a grant": ({"by": "stranger"}, "NOT_GRANTED"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_inconsistent_allocation_is_refused_without_reading_the_log(what: str) -> None:
    log = Log(GRAPH, ["boss", "rival"])
    changes, expected = REFUSED[what]
    rig = Rig(log)
    claim = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, claim, **changes)) == expected
    assert not rig.effects[:-1], "more than an answer"


def unsigned(signed: common_pb2.Signed) -> common_pb2.Signed:
    forged = common_pb2.Signed()
    forged.CopyFrom(signed)
    forged.signature = bytes(64)
    return forged


@pytest.mark.parametrize("what", ["manifest", "claim"])
def test_unsigned_allocation_is_refused(what: str) -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    claim = log.claim("boss", HERE)
    changes: dict[str, Any] = {what: unsigned(log.manifest if what == "manifest" else claim)}
    assert rig.code(rig.allocate(log, claim, **changes)) == "BAD_REQUEST"


def test_commit_is_not_accepted_as_a_claim() -> None:
    log = Log(GRAPH)
    claim = log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, claim, claim=log.commit("boss", 5))) == "BAD_REQUEST"


@pytest.mark.parametrize(
    ("of_host", "of_manifest", "expected"),
    [
        pytest.param({"hosts": False}, {}, "NOT_GRANTED", id="hosts nothing"),
        pytest.param({}, {"state_url": "file:///home"}, "NOT_GRANTED", id="another state"),
        pytest.param({"state_url": "file:///home"}, {"state_url": "file:///home"}, "", id="state"),
        pytest.param({"state_url": "file:///home"}, {}, "", id="state on peers"),
        pytest.param({"serves": lambda n, o: "not ours"}, {}, "NOT_IN_SERVICE", id="service"),
        pytest.param({"memory_bytes": SIZE_BYTES - 1}, {}, "NO_MEMORY", id="full"),
        pytest.param({"memory_bytes": SIZE_BYTES}, {}, "", id="just fits"),
        pytest.param(
            {}, {"limits": records_pb2.Limits(expires_at_ms=WALL_MS - 1)}, "NOT_GRANTED", id="over"
        ),
        pytest.param({}, {"limits": records_pb2.Limits(expires_at_ms=WALL_MS)}, "", id="in time"),
        pytest.param({}, {"limits": records_pb2.Limits(hosts_max=1)}, "", id="one host"),
    ],
)
def test_host_limits_and_policy_are_enforced(
    of_host: dict[str, Any], of_manifest: dict[str, Any], expected: str
) -> None:
    log = Log(GRAPH, **of_manifest)
    rig = Rig(log, **of_host)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == expected


def test_claim_with_more_hosts_than_the_owner_allows_is_refused() -> None:
    log = Log(GRAPH, limits=records_pb2.Limits(hosts_max=1))
    rig = Rig(log)
    claim = log.proposal("boss", HERE | {"out": "other"})
    assert rig.code(rig.allocate(log, claim)) == "NOT_GRANTED"


def test_draining_host_accepts_nothing_new() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    first = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, first)) == ""
    rig.do(Draining(True))
    assert rig.code(rig.allocate(log, first)) == "", "what is here already stays"
    assert rig.code(rig.allocate(OTHER, OTHER_CLAIM)) == "DRAINING"
    ready = pnode_pb2.ReadyRequest(
        network_id=OTHER.network_id,
        manifest=OTHER.manifest,
        graph=OTHER.graph.to_json(),
        vnodes=VNODES,
    )
    asked = rig.ask(lambda ask: Asked(ask, keypair_of("boss").peer_id, ready, WALL_MS))
    assert rig.code(asked) == "DRAINING"


def test_ready_request_needs_only_capacity_and_a_grant() -> None:
    log = Log(GRAPH, ["boss"])
    rig = Rig(log)

    def ready(by: str, **changes: Any) -> str:
        fields: dict[str, Any] = {
            "network_id": log.network_id,
            "manifest": log.manifest,
            "graph": GRAPH.to_json(),
            "vnodes": VNODES,
        }
        request = pnode_pb2.ReadyRequest(**(fields | changes))
        return rig.code(rig.ask(lambda ask: Asked(ask, keypair_of(by).peer_id, request, WALL_MS)))

    assert ready("boss") == ""
    assert ready("stranger") == "NOT_GRANTED"
    assert ready("boss", vnodes=["fc9"]) == "BAD_REQUEST"
    rig.limits = limits(memory_bytes=SIZE_BYTES - 1)
    rig.restart()
    assert ready("boss") == "NO_MEMORY"


# The log


def test_claim_that_is_not_in_the_log_is_refused() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    claim = log.proposal("boss", HERE)  # never decided
    assert rig.code(rig.allocate(log, claim)) == "UNKNOWN_TERM"
    assert not rig.disk
    log.add(claim)
    assert rig.code(rig.allocate(log, claim)) == ""
    # A skipped term: in the next slot, in a taken slot, and far ahead.
    jump = renumbered(log.proposal("boss", HERE), 7)
    assert rig.code(rig.allocate(log, jump)) == "UNKNOWN_TERM"
    assert rig.code(rig.allocate(log, renumbered(claim, 7))) == "UNKNOWN_TERM"
    assert rig.hosted() == [(keypair_of("boss").peer_id, 1)], "it lives on"
    assert called(rig, log, 7)[0] == "UNKNOWN_TERM"


def test_loser_of_a_race_for_a_term_is_refused() -> None:
    log = Log(GRAPH)
    lost = log.proposal("rival", HERE)
    rig = Rig(log)
    won = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, lost, "rival")) == "STALE_TERM"
    assert not rig.core.tenants()
    assert rig.code(rig.allocate(log, won)) == ""
    assert rig.code(rig.allocate(log, lost, "rival")) == "STALE_TERM"
    assert rig.hosted() == [(keypair_of("boss").peer_id, 1)]


@pytest.mark.parametrize("restarts", [False, True])
def test_replayed_claim_is_refused(restarts: bool) -> None:
    log = Log(GRAPH)
    first = log.claim("rival", HERE)
    log.commit("rival", 5)
    second = log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, second)) == ""
    if restarts:
        rig.restart()
        rig.logs.clear()  # the log is not needed
    ask = rig.allocate(log, first, "rival")
    assert rig.code(ask) == "STALE_TERM"
    refusal = rig.replies[ask]
    assert refusal is not None
    assert refusal.epoch == 2


def test_vnodes_are_not_restored_by_a_restart() -> None:
    log = Log(GRAPH)
    claim = log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, claim)) == ""
    rig.restart()
    # A late duplicate of the request would start from the wrong step.
    assert rig.code(rig.allocate(log, claim)) == "FAILED"
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    assert rig.hosted() == [(keypair_of("boss").peer_id, 2)]


def test_former_host_remembers_the_network_after_a_restart() -> None:
    log = Log(GRAPH)
    claim = log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.core.claims() == []
    assert rig.code(rig.allocate(log, claim)) == ""
    assert rig.core.claims() == [(claim, False)]
    rig.restart()
    assert rig.core.claims() == [(claim, False)]
    assert called(rig, log, 0) == ("STALE_TERM", 1, keypair_of(ME).peer_id)
    assert dump(rig.core) == rig.disk
    # It does so until a newer claim moves all VNodes elsewhere.
    newer = log.claim("rival", AWAY)
    shown = rig.ask(
        lambda ask: Asked(ask, keypair_of("rival").peer_id, ClaimPresented(log.network_id, newer))
    )
    assert rig.code(shown) == ""
    assert rig.core.claims() == []
    rig.restart()
    assert rig.core.claims() == []
    assert called(rig, log, 1) == ("STALE_TERM", 2, keypair_of("other").peer_id)


def test_very_large_claim_is_not_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(standing, "NEWEST_BYTES_MAX", 100)
    log = Log(GRAPH)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    rig.restart()
    assert rig.core.claims() == []
    assert rig.code(rig.allocate(log, log.entries[0])) == "FAILED", "but it is known"


def test_stored_claim_with_another_digest_counts_as_damage() -> None:
    log = Log(GRAPH)
    claim, other = log.claim("boss", HERE), log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, other)) == ""
    known = rig.core.position(log.network_id)
    assert known is not None
    assert unseal_position(log.network_id, known.seal(other))[0] == known
    for wrong in (claim, common_pb2.Signed(payload=b"x")):
        with pytest.raises(LocalError):
            unseal_position(log.network_id, known.seal(wrong))


def test_only_new_log_entries_are_read() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    for step in range(1, 20):
        log.commit("boss", step)
    for restarts in (False, True):
        if restarts:
            rig.restart()
        before = len(log.entries)
        claim = log.claim("boss", HERE)
        ask = rig.allocate(log, claim)
        (read,) = rig.reads
        assert read.from_slot == (2 if not restarts else before + 1)
        assert rig.code(ask) == ""


def test_damaged_record_is_ignored() -> None:
    log = Log(GRAPH)
    first = log.claim("rival", HERE)
    second = log.claim("boss", HERE)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, second)) == ""
    data = rig.disk.pop(log.network_id)
    for damaged in (b"", data[:-1], bytes([data[-1] ^ 1]) + data[1:]):
        core = Tenancy.load(rig.limits, {log.network_id: damaged, "nonsense": data})
        assert not dump(core)
    rig.restart()
    assert rig.code(rig.allocate(log, first, "rival")) == "STALE_TERM", "the log tells"


def test_unreadable_or_invalid_log_makes_the_host_busy() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    claim = log.claim("boss", HERE)
    for event in (
        LogReadFailed(log.network_id, "no majority"),
        LogRead(log.network_id, (unsigned(claim),)),
        LogRead(log.network_id, (OTHER_CLAIM,)),
        LogRead(log.network_id, (log.proposal("boss", HERE),)),  # a gap
    ):
        ask = rig.allocate(log, claim)
        rig.reads.clear()
        rig.do(event)
        assert rig.code(ask) == "BUSY"
    assert rig.code(rig.allocate(log, claim)) == ""
    rig.do(LogRead(log.network_id, ()))  # unsolicited
    rig.do(LogRead("0" * 32, ()))


def test_closed_network_is_refused() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    claim = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, claim)) == ""
    later = log.proposal("boss", HERE)
    log.close("boss")
    assert rig.code(rig.allocate(log, later)) == "CLOSED"
    assert not rig.core.tenants()
    assert End(log.network_id, VNODES) in rig.effects
    rig.restart()
    assert rig.code(rig.allocate(log, claim)) == "CLOSED"
    assert called(rig, log, 1)[0] == "CLOSED"


# A long log


def partly(rig: Rig, log: Log, entries: int) -> None:
    """Delivers the next chunk of the log, with more to follow."""
    read = rig.reads[0]
    known = rig.core.position(log.network_id)
    assert known is not None
    rig.do(LogRead(read.network_id, log.entries[known.slot : known.slot + entries], more=True))


def grown(claims: int = 3, commits: int = 4) -> tuple[Log, list[common_pb2.Signed]]:
    log = Log(GRAPH)
    reported = []
    for number in range(claims):
        reported.append(log.claim("boss", HERE))
        for step in range(1, commits + 1):
            log.commit("boss", number * commits + step)
    return log, reported


def test_chunked_log_is_trusted_only_when_complete() -> None:
    log, (old, _, newest) = grown()
    rig = Rig(log)
    ask = rig.allocate(log, newest)
    partly(rig, log, 3)
    # The newest claim of an incomplete log is not trusted.
    replayed = rig.allocate(log, old)
    shown = rig.ask(
        lambda ask: Asked(ask, keypair_of("boss").peer_id, ClaimPresented(log.network_id, old))
    )
    partly(rig, log, 10)
    assert not rig.replies
    read = rig.reads.pop()
    rig.do(LogRead(read.network_id, log.entries[13:]))
    assert rig.code(ask) == ""
    assert rig.code(replayed) == "STALE_TERM"
    assert rig.code(shown) == "", "he is the newest claimant, too"
    assert rig.hosted() == [(keypair_of("boss").peer_id, 3)]


def test_replay_is_refused_when_a_chunked_read_fails() -> None:
    log, (old, _, newest) = grown()
    rig = Rig(log)
    ask = rig.allocate(log, newest)
    partly(rig, log, 3)
    rig.reads.clear()
    rig.do(LogReadFailed(log.network_id, "no majority"))
    assert rig.code(ask) == "BUSY"
    ask = rig.allocate(log, old)
    assert [read.from_slot for read in rig.reads] == [4], "it goes on from there"
    assert rig.code(ask) == "STALE_TERM"


def test_callers_time_out_while_a_long_log_is_still_read() -> None:
    log, (_, _, newest) = grown()
    rig = Rig(log)
    first = rig.allocate(log, newest)
    assert rig.core.deadline() == rig.now + ALLOCATE_WAIT_S
    rig.now += ALLOCATE_WAIT_S - 0.1
    second = rig.allocate(log, newest)
    assert rig.do(Tick()) == []
    rig.now += 0.1
    rig.do(Tick())
    assert [rig.replies[first].code, second in rig.replies] == [  # type: ignore[union-attr]
        common_pb2.REFUSAL_CODE_BUSY,
        False,
    ]
    rig.now += ALLOCATE_WAIT_S
    rig.do(Tick())
    assert rig.replies[second].code == common_pb2.REFUSAL_CODE_BUSY  # type: ignore[union-attr]
    assert rig.core.deadline() is None
    assert len(rig.reads) == 1
    rig.answer_reads()  # no caller is waiting any more
    ask = rig.allocate(log, newest)
    assert [read.from_slot for read in rig.reads] == [len(log.entries) + 1]
    assert rig.code(ask) == ""


def test_records_of_unhosted_networks_are_bounded() -> None:
    logs = [Log(small_graph(seed=seed)) for seed in range(UNHOSTED_MAX + 1)]
    rig = Rig(*logs)
    for log in logs:
        log.claim("boss", HERE)
        assert rig.code(rig.allocate(log, renumbered(log.entries[0], 2))) == "UNKNOWN_TERM"
    known = [rig.core.position(log.network_id) is not None for log in logs]
    assert known == [False] + [True] * UNHOSTED_MAX
    assert not rig.disk


def ready_for(log: Log) -> pnode_pb2.ReadyRequest:
    return pnode_pb2.ReadyRequest(
        network_id=log.network_id,
        manifest=log.manifest,
        graph=log.graph.to_json(),
        vnodes=log.graph.vnodes(),
    )


@pytest.mark.parametrize("how", ["read", "silent", "long", "twice"])
def test_ready_request_waits_for_the_log_but_succeeds_without_it(how: str) -> None:
    log, (_, _, newest) = grown()
    rig = Rig(log)
    orchestrator_key = keypair_of("boss").peer_id
    ask = rig.ask(lambda ask: Asked(ask, orchestrator_key, ready_for(log), WALL_MS))
    assert rig.reads == [ReadLog(log.network_id, log.manifest, 1, ())]
    assert not rig.replies
    if how == "silent":
        rig.reads.clear()
        rig.do(LogReadFailed(log.network_id, "no majority"))
    elif how == "long":
        rig.now += PREFETCH_WAIT_S
        rig.do(Tick())
        assert rig.replies == {ask: None}
        assert rig.reads, "it goes on"
    elif how == "twice":
        again = rig.ask(lambda ask: Asked(ask, orchestrator_key, ready_for(log), WALL_MS))
        assert rig.code(again) == ""
    assert rig.code(ask) == ""
    assert rig.code(rig.allocate(log, newest)) == ""
    before = len(rig.effects)
    assert (
        rig.code(rig.ask(lambda ask: Asked(ask, orchestrator_key, ready_for(log), WALL_MS))) == ""
    )
    assert len(rig.effects) == before + 1, "what lives here need not be read"


# Concurrent calls


def test_rival_claims_during_one_log_read() -> None:
    log = Log(GRAPH)
    first, second = log.claim("boss", HERE), log.claim("rival", HERE)
    for order in ([(first, "boss"), (second, "rival")], [(second, "rival"), (first, "boss")]):
        rig = Rig(log)
        asks = {by: rig.allocate(log, claim, by) for claim, by in order}
        assert len(rig.reads) == 1
        rig.answer_reads()
        assert rig.code(asks["boss"]) == "STALE_TERM"
        assert rig.code(asks["rival"]) == ""
        assert rig.hosted() == [(keypair_of("rival").peer_id, 2)]


def test_claim_decided_during_a_read_gets_another_read() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    ask_first = rig.allocate(log, log.claim("boss", HERE))
    entries = log.entries
    ask_second = rig.allocate(log, log.claim("rival", HERE), "rival")
    rig.reads.clear()
    rig.do(LogRead(log.network_id, entries))
    assert rig.replies == {ask_first: None}
    assert [read.from_slot for read in rig.reads] == [2]
    assert rig.code(ask_second) == ""
    assert rig.hosted() == [(keypair_of("rival").peer_id, 2)]


def test_calls_waiting_for_reads_are_limited() -> None:
    logs = [Log(small_graph(seed=seed)) for seed in range(READS_MAX + 1)]
    rig = Rig(*logs)
    claims = [log.claim("boss", HERE) for log in logs]
    asks = [rig.allocate(log, claim) for log, claim in zip(logs, claims, strict=True)]
    assert list(rig.replies) == asks[-1:]
    asks = [rig.allocate(logs[0], claims[0]) for _ in range(WAITING_CALLS_MAX)]
    assert list(rig.replies) == [asks[0] - 1, asks[-1]]
    assert all(refusal.code == common_pb2.REFUSAL_CODE_BUSY for refusal in rig.replies.values())  # type: ignore[union-attr]
    rig.answer_reads()
    assert len(rig.core.tenants()) == 2, "as many as fit"


# Leases and drops


def beat(
    rig: Rig, log: Log, term: int, by: str = "boss", lease_s: int = 10, every_s: int = 0
) -> str:
    request = pnode_pb2.HeartbeatRequest(
        network_id=log.network_id, term=term, lease_s=lease_s, every_s=every_s
    )
    return rig.code(rig.ask(lambda ask: Asked(ask, keypair_of(by).peer_id, request)))


def test_network_removed_from_the_service_is_dropped_at_the_next_heartbeat() -> None:
    listed = True
    log = Log(GRAPH)
    rig = Rig(log, serves=lambda network_id, owner: "" if listed else "not ours")
    claim = log.claim("boss", HERE)
    ask = rig.allocate(log, claim)
    rig.answer_reads()
    assert rig.code(ask) == ""
    assert beat(rig, log, 1) == ""
    listed = False
    assert beat(rig, log, 1) == "NOT_IN_SERVICE"
    assert isinstance(rig.effects[-2], End)
    assert not rig.core.tenants()
    assert beat(rig, log, 1, by="stranger") == "STALE_TERM"


def drop(rig: Rig, log: Log, term: int, *vnodes: str, by: str = "boss") -> str:
    request = pnode_pb2.DropRequest(network_id=log.network_id, term=term, vnodes=vnodes)
    return rig.code(rig.ask(lambda ask: Asked(ask, keypair_of(by).peer_id, request)))


def called(rig: Rig, log: Log, term: int, vnode: str = "fc1") -> tuple[str, int, str]:
    try:
        rig.core.check_call(log.network_id, term, vnode, rig.now)
    except RefusedError as no:
        code = common_pb2.RefusalCode.Name(no.code).removeprefix("REFUSAL_CODE_")
        return code, no.epoch, no.host
    return "", 0, ""


def test_lease_expires_and_orphans_are_dropped() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert beat(rig, log, 1) == "UNKNOWN_NETWORK"
    claim = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, claim)) == ""
    rig.now += 9
    assert called(rig, log, 1) == ("", 0, "")
    assert beat(rig, log, 1, by="rival") == "STALE_TERM"
    assert beat(rig, log, 0) == "STALE_TERM"
    assert beat(rig, log, 2) == "UNKNOWN_TERM"
    assert beat(rig, log, 1) == ""
    rig.now += 10
    assert called(rig, log, 1) == ("", 0, "")
    rig.now += 0.1
    assert called(rig, log, 1)[0] == "LEASE_EXPIRED"
    assert beat(rig, log, 1) == "", "it was away for a moment"
    assert called(rig, log, 1) == ("", 0, "")
    assert rig.core.deadline() == rig.now + QUIET_S
    rig.now += 10 + ORPHANED_S
    assert rig.do(Tick()) == [End(log.network_id, VNODES)]
    assert rig.core.deadline() is None
    assert beat(rig, log, 1) == "NOT_HOSTED"
    assert rig.code(rig.allocate(log, claim)) == "FAILED"


def test_host_of_an_idle_network_expects_fewer_heartbeats() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    assert beat(rig, log, 1, lease_s=60, every_s=5) == ""
    rig.now += 14.9
    assert rig.do(Tick()) == []
    rig.now += 0.1
    assert len(rig.do(Tick())) == 1, "it reads the log"


def test_host_without_heartbeats_checks_the_log_for_a_newer_claim() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    rig.now += QUIET_S - 0.1
    assert beat(rig, log, 1) == ""
    assert rig.do(Tick()) == [], "too early"
    rig.now += QUIET_S
    read = ReadLog(log.network_id, log.manifest, 2, ())
    assert rig.do(Tick()) == [read]
    assert rig.do(Tick()) == [], "one at a time"
    rig.answer_reads()
    assert rig.core.deadline() == rig.now + READ_AGAIN_S
    rig.now += READ_AGAIN_S
    assert rig.do(Tick()) == [read]
    rig.reads.clear()
    rig.do(LogReadFailed(log.network_id, "no majority"))
    assert called(rig, log, 1)[0] in ("", "LEASE_EXPIRED"), "who knows"
    rig.now += READ_AGAIN_S
    log.claim("rival", AWAY)
    ask = rig.allocate(log, log.claim("third", AWAY | {"out": ME}), "third")
    assert rig.do(Tick()) == [], "it is being read"
    assert rig.code(ask) == ""
    log.claim("rival", AWAY)
    rig.now += QUIET_S
    rig.do(Tick())
    rig.answer_reads()
    assert rig.effects[-2] == End(log.network_id, ("out",))
    assert isinstance(rig.effects[-1], Persist)
    assert called(rig, log, 3, "out") == ("STALE_TERM", 4, keypair_of("other").peer_id)
    assert rig.core.deadline() is None


def test_drop_requests() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert drop(rig, log, 1) == ""
    log.claim("boss", HERE)
    claim = log.claim("boss", HERE)
    assert rig.code(rig.allocate(log, claim)) == ""
    assert drop(rig, log, 1) == "", "a message that was long on its way"
    assert drop(rig, log, 1, by="rival") == "STALE_TERM"
    assert drop(rig, log, 2, by="rival") == "STALE_TERM", "the log was asked"
    assert called(rig, log, 2) == ("", 0, "")
    assert drop(rig, log, 2, "fc1") == ""
    assert called(rig, log, 2)[0] == "NOT_HOSTED"
    assert called(rig, log, 2, "out") == ("", 0, "")
    assert rig.code(rig.allocate(log, claim)) == "FAILED", "part of it is gone"
    assert drop(rig, log, 2) == ""
    assert not rig.core.tenants()
    assert rig.code(rig.allocate(log, claim)) == "FAILED", "a copy that was long on its way"


def test_new_claimant_releases_the_old_host_which_redirects_callers() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""
    log.claim("rival", AWAY)
    assert called(rig, log, 1) == ("", 0, ""), "it has not heard"
    assert drop(rig, log, 1, by="rival") == ""
    assert not rig.core.tenants()
    there = keypair_of("other").peer_id
    assert called(rig, log, 1) == ("STALE_TERM", 2, there)
    assert called(rig, log, 2) == ("NOT_HOSTED", 2, there)
    assert beat(rig, log, 1) == "STALE_TERM"
    kept = Tenancy.load(rig.limits, rig.disk).position(log.network_id)
    assert kept is not None
    assert kept.term == 2, "and it remembers"


def test_presented_claim_is_checked_against_the_log() -> None:
    log = Log(GRAPH, ["boss", "rival"])
    rig = Rig(log)
    old, new = log.claim("boss", AWAY), log.claim("rival", AWAY)

    def shown(by: str, claim: common_pb2.Signed) -> str:
        me = keypair_of(by).peer_id
        return rig.code(rig.ask(lambda ask: Asked(ask, me, ClaimPresented(log.network_id, claim))))

    assert shown("rival", new) == ""
    assert shown("boss", old) == "STALE_TERM"
    assert shown("boss", new) == "NOT_GRANTED"
    assert shown("boss", log.proposal("boss", AWAY)) == "UNKNOWN_TERM"
    assert shown("stranger", log.proposal("stranger", AWAY)) == "NOT_GRANTED"
    assert shown("rival", OTHER_CLAIM) == "NOT_GRANTED"
    assert not rig.disk


def test_full_disk_refuses_the_allocation() -> None:
    log = Log(GRAPH)
    rig = Rig(log)
    ask = rig.allocate(log, log.claim("boss", HERE))
    read = rig.reads.pop()
    rig.core.handle(LogRead(read.network_id, log.entries), rig.now)
    # The shell failed to write, skipped the remaining effects, and refused the call.
    assert rig.core.handle(NotPersisted(log.network_id), rig.now) == [End(log.network_id, VNODES)]
    rig.core.check()
    assert not rig.core.tenants()
    assert not dump(rig.core)
    assert ask not in rig.replies
    assert rig.code(rig.allocate(log, log.claim("boss", HERE))) == ""


# Randomized schedules


def schedule(seed: int) -> Sequence[str]:
    """Runs one history of rival claims, restarts and replays; raises if fencing fails."""
    rng = random.Random(seed)
    log = Log(GRAPH)
    rig = Rig(log)
    people = ("boss", "rival", "third")
    claims: list[tuple[common_pb2.Signed, str]] = []  # both decided and losing proposals
    seen: list[str] = []
    accepted: dict[int, str] = {}  # term -> the accepted claimant
    newest = 0  # the newest accepted term

    def note() -> None:
        nonlocal newest
        tenants = rig.core.tenants()
        for tenant in tenants:
            assert accepted.setdefault(tenant.term, tenant.claimant) == tenant.claimant
            entry = log_pb2.LogEntry.FromString(log.history.entries[0].payload)
            assert entry.claim.term == 1
            decided = {claim.term: claim.orchestrator for _, claim in log.history.claims}
            assert decided.get(tenant.term) == tenant.claimant, "not what the log says"
            assert tenant.term >= newest, "an older epoch came back"
            newest = tenant.term

    for _ in range(60):
        what = rng.choice(
            ("claim", "race", "allocate", "allocate", "replay", "read", "silent", "restart",
             "commit", "beat", "drop", "tick")
        )  # fmt: skip
        seen.append(what)
        who = rng.choice(people)
        rig.now += rng.random()
        if what == "claim":
            claims.append((log.claim(who, rng.choice((HERE, AWAY))), who))
        elif what == "race":
            claims.append((log.proposal(who, HERE), who))
            winner = rng.choice(people)
            claims.append((log.claim(winner, HERE), winner))
        elif what == "commit" and log.history.claims:
            log.commit(
                next(p for p in people if keypair_of(p).peer_id == log.history.orchestrator),
                (log.history.commit.step if log.history.commit else 0) + 1,
            )
        elif what in ("allocate", "replay") and claims:
            claim, by = claims[-1] if what == "allocate" else rng.choice(claims)
            if request_for(log, claim).vnodes:
                rig.allocate(log, claim, by)
        elif what == "read":
            if rig.reads:
                read = rig.reads.pop(0)
                known = rng.randint(read.from_slot - 1, len(log.entries))  # perhaps a stale reply
                parts = list(log.entries[read.from_slot - 1 : known])
                if len(parts) > 1 and rng.random() < 0.5:
                    rig.do(LogRead(read.network_id, tuple(parts[:1]), more=True))
                    note()
                    rig.reads.insert(0, replace(read, from_slot=read.from_slot + 1))
                else:
                    rig.do(LogRead(read.network_id, tuple(parts)))
        elif what == "silent":
            if rig.reads:
                rig.do(LogReadFailed(rig.reads.pop(0).network_id, "no majority"))
        elif what == "restart":
            rig.restart()
        elif what == "tick":
            rig.now += 2 * rng.random() * READ_AGAIN_S
            rig.do(Tick())
        elif what in ("beat", "drop") and log.history.term:
            (beat if what == "beat" else drop)(rig, log, rng.randint(1, log.history.term), by=who)
        note()
    rig.answer_reads()
    note()
    for _, refusal in rig.replies.items():
        assert refusal is None or str(refusal)
    return seen


@pytest.mark.parametrize(
    "seed", range(150 if SCALE.as_written else 75), ids=lambda seed: f"seed{seed}"
)
def test_each_term_is_accepted_once_and_from_one_claimant(seed: int) -> None:
    schedule(seed)
