"""Entries and statements beyond their limits are refused, each with its own reason."""

from __future__ import annotations

import math
from typing import Any

import log_helpers as given
import pytest

from p2pnet.base import keys
from p2pnet.errors import ForgedError, MalformedError, SpecError
from p2pnet.hops.refusals import REASON_CHARS_MAX
from p2pnet.log import entries, jobs, tickets
from p2pnet.records.datasets import sign_dataset
from p2pnet.v1 import common_pb2, log_pb2, records_pb2, session_pb2

A = given.key(1)
TOO_HIGH = entries.NUMBER_MAX + 1
TOO_LONG = "x" * (REASON_CHARS_MAX + 1)
VNODES = [f"v{number}" for number in range(entries.STATES_MAX + 1)]
CREDITS = [{}] * (entries.HOSTS_MAX + 1)
VALID: dict[str, dict[str, Any]] = {
    "claim": {"term": 1, "orchestrator": A.peer_id, "hosts": [A.peer_id]},
    "commit": {"term": 1, "states": given.states()},
    "verdict": {"host": A.peer_id},
    "checkpoint": {},
}
JOB = {"dataset": "0" * 32, "epochs": 1, "batch_size": 8, "steps": 10}


def parse(kind: str, changes: dict[str, Any]) -> log_pb2.LogEntry:
    entry = log_pb2.LogEntry(network_id=given.NETWORK, slot=1, **{kind: VALID[kind] | changes})
    payload = entry.SerializeToString(deterministic=True)
    return entries.parse_entry(common_pb2.Signed(payload=payload))


@pytest.mark.parametrize(
    ("kind", "changes", "why"),
    [
        ("claim", {"term": 0}, "invalid term"),
        ("claim", {"reason": TOO_LONG}, "too long a reason"),
        ("claim", {"placement": dict.fromkeys(VNODES, 0)}, "places at most"),
        ("claim", {"from_step": TOO_HIGH}, "goes back to an invalid step"),
        ("claim", {"genesis": {"step": TOO_HIGH}}, "a genesis has an invalid step"),
        (
            "claim",
            {"genesis": {"states": dict.fromkeys(VNODES, common_pb2.BlobRef())}},
            "names at most",
        ),
        ("claim", {"genesis": {"inherited": {"credits": CREDITS}}}, "inherits the credits"),
        ("claim", {"genesis": {"inherited": {"verdicts": [{}]}}}, "inherits the credits"),
        ("claim", {"genesis": {"inherited": {"provenance": {"jobs": [{}] * 33}}}}, "too much"),
        ("commit", {"step": TOO_HIGH}, "invalid term or step"),
        ("commit", {"losses": {"losses": [math.nan]}}, "not finite"),
        ("commit", {"losses": {"losses": [1.0] * (entries.LOSSES_MAX + 1)}}, "too many losses"),
        ("commit", {"losses": {"fingerprint": TOO_LONG}}, "too long a fingerprint"),
        ("commit", {"untrained": [1]}, "invalid ranges"),
        ("commit", {"untrained": [2, 1]}, "invalid ranges"),
        ("verdict", {"statements": [{}] * (entries.EVIDENCE_MAX + 1)}, "too many statements"),
        ("checkpoint", {"credits": CREDITS}, "too many entries or hosts"),
    ],
)
def test_entry_beyond_a_limit_is_refused(kind: str, changes: dict[str, Any], why: str) -> None:
    assert parse(kind, {}).HasField(kind)
    with pytest.raises(MalformedError, match=why):
        parse(kind, changes)


def test_owners_statements_are_validated_despite_their_signature() -> None:
    cancellation = log_pb2.Cancellation(network_id=given.NETWORK, reason=TOO_LONG)
    signed = given.OWNER.sign(keys.CANCELLATION, cancellation.SerializeToString())
    manifest = records_pb2.Manifest.FromString(given.OPEN.payload)
    with pytest.raises(MalformedError, match="too long a reason"):
        entries.open_cancellation(signed, given.NETWORK, manifest)
    terms = log_pb2.AccessTerms(network_id=given.NETWORK, train="no-peer-id", infer="anyone")
    signed = given.OWNER.sign(keys.ACCESS, terms.SerializeToString())
    with pytest.raises(MalformedError, match="no-peer-id"):
        entries.open_access(signed, given.NETWORK, given.OWNER.public_key)


def other_dataset() -> common_pb2.Signed:
    about = records_pb2.Dataset(samples=1, shard_samples=1, shards=[bytes(32)], size_bytes=1)
    about.columns.extend([records_pb2.Column(dtype="uint8")] * 2)
    return sign_dataset(A, about).signed


@pytest.mark.parametrize(
    ("statement", "why"),
    [
        ({}, "not a start, an end or a score"),
        ({"end": {"state": "resting"}}, "not a start, an end or a score"),
        ({"begin": JOB | {"lr": -1.0}}, "a learning rate"),
        ({"begin": JOB | {"dataset": ""}}, "a job must name its data"),
        ({"run": JOB}, "a run must not"),
        ({"begin": JOB | {"descriptors": [other_dataset()]}}, "that it does not use"),
        ({"begin": JOB | {"schedule": {"kind": "zigzag"}}}, "schedule"),
        ({"begin": JOB | {"done": 10}}, "no epochs, batches or steps"),
        ({"begin": JOB | {"validate_every": 5}}, "invalid validation"),
        ({"begin": JOB | {"keep_last": jobs.RETAINED_MAX + 1}}, "retains too many"),
    ],
)
def test_invalid_job_is_refused(statement: dict[str, Any], why: str) -> None:
    with pytest.raises(MalformedError, match=why):
        jobs.open_job(jobs.sign_job(A, given.NETWORK, 1, **statement), given.NETWORK)


def test_job_is_only_valid_for_its_network() -> None:
    signed = jobs.sign_job(A, given.NETWORK, 1, begin=log_pb2.JobBegin(**JOB))
    assert jobs.open_job(signed, given.NETWORK)[0] == A.peer_id
    with pytest.raises(ForgedError, match=f"a job is for network '{given.NETWORK}'"):
        jobs.open_job(signed, "1" * 32)


def test_ticket_needs_a_known_use() -> None:
    for uses, why in (((), "not nothing"), (("train", "fly"), "not fly")):
        with pytest.raises(SpecError, match=why):
            tickets.new_ticket(A, given.NETWORK, A.peer_id, uses, 1)
    body = session_pb2.Ticket(network_id=given.NETWORK, peer_id=A.peer_id, until_ms=1)
    with pytest.raises(MalformedError, match="no uses"):
        tickets.open_ticket(A.sign(keys.TICKET, body.SerializeToString()))


def test_a_checkpoint_whose_first_entry_does_not_parse_is_malformed() -> None:
    checkpoint = parse("checkpoint", {"entries": [common_pb2.Signed(payload=b"\xff")]})
    with pytest.raises(MalformedError, match="not a LogEntry"):
        entries.first_claim(checkpoint)
