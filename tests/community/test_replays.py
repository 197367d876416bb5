"""What a stranger achieves by sending a signed statement again: nothing, for every kind of them.

Each test names its kinds with `replays`. The last test fails if the product has one without a test.
"""

from __future__ import annotations

import asyncio
import random
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import dht_samples
import log_helpers as given
import pytest
from governors import DAY_MS, START_MS, Person, initial_charter
from job_swarm import FedSwarm, User, data, ended, submitted
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import small_graph

import p2pnet
from p2pnet import AsyncNetwork
from p2pnet.base import keys
from p2pnet.base.clock import wall_ms
from p2pnet.bootstrap.introduction import make_introduction, open_introduction
from p2pnet.client import datasets
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.community.charters.charter_actions import Stage
from p2pnet.data.arrays import Samples
from p2pnet.dht.store import RecordStore
from p2pnet.errors import ForgedError, P2PNetError, RefusedError, RemoteError
from p2pnet.gossip.gossip_events import Request, State
from p2pnet.gossip.membership import Membership
from p2pnet.gossip.messages import Kinds, write_message
from p2pnet.gossip.statements import Versions, build_accusation, build_member_record
from p2pnet.gossip.timings import GossipConfig
from p2pnet.log import compaction
from p2pnet.log.entries import open_access, open_cancellation
from p2pnet.log.history import History, check_entry
from p2pnet.log.jobs import DONE, STOPPED, open_job
from p2pnet.log.new_entries import (
    new_access,
    new_access_entry,
    new_cancellation,
    new_checkpoint,
    new_commit,
    new_verdict,
)
from p2pnet.log.replication.quorum import check_vote, vote
from p2pnet.log.scores import known_entries
from p2pnet.log.tickets import new_ticket, ticket_grants
from p2pnet.net.rpc.authentication import SessionTable, make_proof, version_range
from p2pnet.orchestrator.allocation import check_accepted
from p2pnet.orchestrator.training.journal import open_statement
from p2pnet.records import credentials, display_names, invitations, service, withdrawal_statements
from p2pnet.records.access import Access
from p2pnet.records.community import Community
from p2pnet.records.datasets import sign_drop
from p2pnet.records.keyspace import name_key, service_key
from p2pnet.records.manifest import open_manifest
from p2pnet.records.member_keys import sign_node, user_of
from p2pnet.records.observed_addresses import open_observed_address, sign_observed_address
from p2pnet.records.record import DATASET, SERVICE, make_record
from p2pnet.records.seats import Seats
from p2pnet.records.validators import open_record
from p2pnet.rounds.rounds import open_update
from p2pnet.training import jobs
from p2pnet.v1 import data_pb2, log_pb2, orchestrator_pb2, pnode_pb2, records_pb2, session_pb2
from p2pnet.v1.invitations_pb2 import (
    Ban,
    Exclusion,
    InvitationsRequest,
    InvitationTerms,
    SignedExclusions,
)

in_virtual_time = pytest.mark.runs_on("virtual asyncio")

A, B, OWNER = keypair_of("a"), keypair_of("b"), keypair_of("owner")
OTHER_NETWORK = "0" * 32
COVERED: set[bytes | str] = set()


def replays(*kinds: bytes | str) -> Callable[[Any], Any]:
    """Marks a test as the one for these signature domains, or cases within a domain."""
    COVERED.update(kinds)
    return lambda test: test


def log_of(swarm: MemorySwarm, network: AsyncNetwork, node: str = "a") -> History:
    histories = swarm[node].log_replica.histories()
    return next(log for log in histories if log.network_id == network.info.network_id)


def statements_in(history: History) -> list[Any]:
    """The requests that would write a log's statements again."""
    kinds = {"job": orchestrator_pb2.JobRequest, "access": orchestrator_pb2.AccessRequest}
    return [
        request(terms=getattr(entry, kind).terms)
        for kind, request in kinds.items()
        for entry in known_entries(history)
        if entry.HasField(kind)
    ]


async def append(swarm: MemorySwarm, network: AsyncNetwork, **statement: Any) -> None:
    await jobs.append(NetworkHandle(User(swarm), network.info), **statement)


async def assert_ignored(
    swarm: MemorySwarm, network: AsyncNetwork, requests: list[Any], by: str = "stranger"
) -> None:
    """Sends the requests to the orchestrator, whose log must not get a statement for them."""
    (node,) = swarm.names([(await network.status()).orchestrator])
    before = statements_in(log_of(swarm, network, node))
    for request in requests:
        await swarm.ask(node, request, by=by)
    await asyncio.sleep(1)
    assert statements_in(log_of(swarm, network, node)) == before


# Statements in a network's log


@replays(keys.JOB, "JobTerms.begin", "JobTerms.end", "LogEntry.job")
@in_virtual_time
async def test_a_stopped_job_stays_stopped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        swarm.found("abc")
        network = await submitted(swarm, hosts_min=1)
        await network.begin_job(data(), batch_size=8)
        await network.stop_job()
        copied = statements_in(log_of(swarm, network))
        await assert_ignored(swarm, network, copied)
        with pytest.raises(ForgedError, match="is for network"):
            open_job(copied[0].terms, OTHER_NETWORK)

        monkeypatch.setattr(compaction, "ENTRIES_MAX", 2)
        terms = log_pb2.JobTerms.FromString(copied[0].terms.payload).begin
        await append(swarm, network, begin=terms)
        await network.stop_job()
        swarm.kill(A.peer_id)
        await swarm.until(lambda: swarm.emitted("taken_over"))
        await asyncio.sleep(5)
        assert copied[0] not in statements_in(log_of(swarm, network, "b")), "it was compacted"
        await assert_ignored(swarm, network, copied)
        assert (await network.job())["state"] == STOPPED


@replays("JobTerms.score", "JobTerms.run", keys.ACCESS, "LogEntry.access")
@in_virtual_time
async def test_scores_rates_and_reverts_count_once(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, hosts_min=1)
        await network.train(data(), batch_size=8, epochs=2)
        await network.revert()
        for rate in (0.5, 0.01):
            await append(swarm, network, run=log_pb2.JobBegin(lr=rate))
        step = (await network.status()).committed_step
        await append(
            swarm, network, run=log_pb2.JobBegin(epochs=1, batch_size=8, after_step=step, steps=9)
        )
        await append(swarm, network, score=log_pb2.JobScore(step=step, loss=1.0))
        copied = statements_in(log_of(swarm, network))
        await assert_ignored(swarm, network, copied)
        with pytest.raises(ForgedError, match="is for network"):
            open_access(copied[-1].terms, OTHER_NETWORK, OWNER.public_key)


@in_virtual_time
async def test_a_retry_succeeds_and_is_not_logged_twice(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, hosts_min=1)
        await network.access(infer="owner")
        await network.begin_job(data(), batch_size=8)
        await network.stop_job()
        own = statements_in(log_of(swarm, network))
        await assert_ignored(swarm, network, own, by="owner")
        for request in own:
            assert not (await swarm.ask("a", request, by="owner")).HasField("refusal")


@in_virtual_time
async def test_a_job_ends_although_its_submitters_clock_is_ahead(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with FedSwarm(tmp_path, "a") as swarm:
        network = await submitted(swarm, hosts_min=1)
        for state in (STOPPED, DONE):
            with monkeypatch.context() as patch:
                patch.setattr(jobs, "wall_ms", lambda: wall_ms() + DAY_MS)
                await network.begin_job(data(), batch_size=8)
            if state == STOPPED:
                await network.stop_job()
            assert (await asyncio.wait_for(ended(network), 60))["state"] == state


def test_superseded_access_terms_are_void_after_compaction() -> None:
    history = given.claimed(A, commits=3)
    old = new_access(given.OWNER, given.NETWORK, Access(), 1, revert_to=40)
    new = new_access(given.OWNER, given.NETWORK, Access(train="owner"), 2)
    for terms in (old, new):
        history.add(new_access_entry(history, A, terms))
    late = History(given.NETWORK)
    late.add(new_checkpoint(history, A, now_ms=0))
    with pytest.raises(ForgedError, match="newer access terms"):
        check_entry(new_access_entry(late, A, old), late)


@replays(keys.MANIFEST, keys.CANCELLATION, "LogEntry.closing")
@in_virtual_time
async def test_a_manifest_neither_restarts_nor_revives_its_network(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "abc") as swarm:
        network = await submitted(swarm)
        graph, manifest = small_graph().to_json(), network.info.manifest
        again = orchestrator_pb2.SubmitRequest(manifest=manifest, graph=graph, step=9)
        for name in "abc":
            await swarm.ask(name, again)
        status = await network.status()
        assert (status.term, status.committed_step) == (1, 0)
        await network.cancel()
        for name in "abc":
            assert (await swarm.ask(name, again)).HasField("refusal")
    closing = new_cancellation(OWNER, network.info.network_id, "", 1)
    with pytest.raises(ForgedError, match="is for network"):
        open_cancellation(closing, OTHER_NETWORK, open_manifest(manifest))


@replays(
    keys.LOG_ENTRY, "LogEntry.claim", "LogEntry.commit", "LogEntry.verdict", "LogEntry.checkpoint"
)
def test_an_entry_is_valid_only_in_its_slot_of_its_log() -> None:
    history = given.claimed(A, commits=2)
    history.add(new_verdict(history, A, log_pb2.Verdict(host=B.peer_id)))
    copied = [*history.entries, new_checkpoint(history, A, now_ms=0)]
    history.add(copied[-1])
    history.add(given.claim(history, B, from_step=20))
    other = given.claimed(A, given.manifest(anybody=True, nonce=b"other"))
    for signed in copied:
        assert history.extend([signed]) == 0
        for log in (history, other):
            with pytest.raises(RemoteError):
                log.add(signed)
    assert (history.orchestrator, history.commit.step) == (B.peer_id, 20)


@replays(keys.VOTE)
def test_a_vote_is_for_one_entry_and_ballot() -> None:
    history, ballot = given.claimed(A), log_pb2.Ballot(round=1, proposer=A.peer_id)
    entry, rival = (new_commit(history, A, step, given.states()) for step in (1, 2))
    signature = vote(B, ballot, entry)
    check_vote(B.peer_id, signature, ballot, entry)
    for other in ((ballot, rival), (log_pb2.Ballot(round=2, proposer=A.peer_id), entry)):
        with pytest.raises(ForgedError):
            check_vote(B.peer_id, signature, *other)


# Permissions


@replays(keys.TICKET)
def test_a_ticket_serves_only_its_holder_until_it_ends() -> None:
    ticket = new_ticket(OWNER, given.NETWORK, A.peer_id, ["infer"], 100, 10).SerializeToString()

    def grants(network: str = given.NETWORK, by: str = A.peer_id, at: int = 50, **more: Any) -> Any:
        return ticket_grants([ticket], network, OWNER.public_key, [by], at, **more)

    assert grants()
    assert not any((grants(OTHER_NETWORK), grants(by=B.peer_id), grants(at=100)))
    assert not grants(revoked=[(A.peer_id, 20)])


@replays(keys.CREDENTIAL)
def test_a_credential_serves_only_its_host_until_it_ends() -> None:
    shown = [credentials.issue(OWNER, A.peer_id, 0, 100).SerializeToString()]
    charter = service.open_service(initial_charter(["owner"], 1))
    assert Community("", charter).may_compute(A.peer_id, shown, 50)
    assert not Community("", charter).may_compute(B.peer_id, shown, 50)
    assert not Community("", charter).may_compute(A.peer_id, shown, 100)
    assert not Community("", charter, {A.peer_id}).may_compute(A.peer_id, shown, 50)
    others = service.open_service(initial_charter(["ann"], 1))
    assert not Community("", others).may_compute(A.peer_id, shown, 50)


@replays(keys.SESSION)
def test_a_handshake_opens_one_session_at_one_server() -> None:
    server, other = SessionTable(b"s" * 32), SessionTable(b"o" * 32)
    request = session_pb2.ChallengeRequest(versions=version_range())
    challenge, _ = (table.challenge(request, 0.0, b"n" * 32) for table in (server, other))
    proof = make_proof(A, challenge, server.certificate_digest, also=[OWNER])
    server.open(proof, 0.0, b"t" * 32)
    for table in (server, other):
        with pytest.raises((RefusedError, ForgedError)):
            table.open(proof, 0.0, b"u" * 32)
    mixed = make_proof(B, server.challenge(request, 0.0, b"m" * 32), server.certificate_digest)
    mixed.also.extend(proof.also)
    with pytest.raises(ForgedError, match="another proof"):
        server.open(mixed, 0.0, b"u" * 32)


@replays(keys.USER)
def test_a_users_statement_is_for_one_node() -> None:
    statement = sign_node(OWNER, A.peer_id)
    assert (user_of(A.peer_id, statement), user_of(B.peer_id, statement)) == (OWNER.peer_id, "")


@replays(keys.OBSERVED_ADDRESS)
def test_an_observed_address_is_for_one_peer_and_challenge() -> None:
    signed = sign_observed_address(OWNER, A.peer_id, "9.9.9.0/24", b"c" * 16)
    assert open_observed_address(signed, A.peer_id, b"c" * 16, [OWNER.peer_id])
    for other in (
        (B.peer_id, b"c" * 16, [OWNER.peer_id]),
        (A.peer_id, b"d" * 16, [OWNER.peer_id]),
        (A.peer_id, b"c" * 16, [B.peer_id]),
    ):
        with pytest.raises(ForgedError):
            open_observed_address(signed, *other)


@replays(keys.SEAT_PROOF)
def test_the_proof_of_an_invitation_serves_only_one_machine() -> None:
    proof = invitations.sign_proof("secret", A.peer_id)
    assert invitations.open_proof(proof, A.peer_id)
    with pytest.raises(ForgedError, match="another machine"):
        invitations.open_proof(proof, B.peer_id)


@replays(keys.INVITATION)
def test_a_revoked_invitation_stays_revoked() -> None:
    terms = InvitationTerms(
        community="ours", public_key=A.public_key, seats=1, expires_at_ms=1, trusted=[B.peer_id]
    )
    invitation, seats = invitations.sign_invitation(OWNER, terms), Seats("ours")
    seats.add(invitation, now_ms=0)
    copied = seats.snapshot()
    seats.revoke(invitation.invitation_id)
    seats.add(invitation, now_ms=0)
    seats.merge(copied)
    assert seats.entries[invitation.invitation_id].is_revoked
    with pytest.raises(RemoteError, match="another community"):
        Seats("theirs").merge(copied)


# Hosts' statements


@replays(keys.STEP)
def test_an_attestation_is_for_one_host_term_and_step() -> None:
    body = orchestrator_pb2.StepStatement(network_id=given.NETWORK, term=1, step=5)
    signed, meant = A.sign(keys.STEP, body.SerializeToString()), (A.peer_id, given.NETWORK, 1, 5)
    open_statement(signed, *meant)
    for index, other in enumerate((B.peer_id, OTHER_NETWORK, 2, 6)):
        with pytest.raises(ForgedError):
            open_statement(signed, *meant[:index], other, *meant[index + 1 :])


@replays(keys.ROUND_UPDATE)
def test_an_update_is_for_one_round_and_cannot_verify_itself() -> None:
    body = pnode_pb2.UpdateReport(
        network_id=given.NETWORK, start_digest=b"round", steps=1, samples=1
    )
    body.update.digest = bytes(32)
    signed = A.sign(keys.ROUND_UPDATE, body.SerializeToString())
    assert open_update(signed, given.NETWORK, [b"round"])[0] == A.peer_id
    for other in (
        (OTHER_NETWORK, [b"round"]),
        (given.NETWORK, [b"later"]),
        (given.NETWORK, [b"round"], A.peer_id),
    ):
        with pytest.raises(ForgedError):
            open_update(signed, *other)


@replays(keys.ACCEPTANCE)
def test_an_acceptance_is_for_one_claim() -> None:
    host, body = dht_samples.HOST, dht_samples.allocation(dht_samples.manifest())
    signed, copies = host.sign(keys.ACCEPTANCE, body.SerializeToString()), {"fc1": (host.peer_id,)}
    check_accepted(body.network_id, 1, host.peer_id, [signed], copies)
    for network_id, term in ((OTHER_NETWORK, 1), (body.network_id, 2)):
        with pytest.raises(RefusedError):
            check_accepted(network_id, term, host.peer_id, [signed], copies)
    key, now_ms = dht_samples.VNODE_KEY, dht_samples.WALL_MS
    stolen = make_record(
        B, key, records_pb2.RECORD_KIND_ALLOCATION,
        term=1, sequence=1, ttl_s=60, issued_at_ms=now_ms, body=signed.SerializeToString(),
    )  # fmt: skip
    with pytest.raises(ForgedError, match="not published by its claimant"):
        open_record(stolen, key, now_ms)


# Records, gossip and introductions


@replays(keys.RECORD, "RECORD_KIND_NETWORK", "RECORD_KIND_ALLOCATION")
def test_a_record_neither_replaces_a_newer_one_nor_outlives_its_ttl() -> None:
    key, now_ms, store = dht_samples.VNODE_KEY, dht_samples.WALL_MS, RecordStore(0)
    first, second, taken_over = (
        open_record(dht_samples.allocation_record(**changes), key, now_ms)
        for changes in ({}, {"sequence": 2}, {"term": 2, "claimant": B})
    )
    for newer, older in ((second, first), (taken_over, second)):
        assert store.put(newer, 0.0)
        assert not store.put(older, 1.0)
    named = dht_samples.network_record(dht_samples.manifest())
    for signed, place in ((first.signed, key), (named, name_key("digits"))):
        for other in ((name_key("other"), now_ms), (place, now_ms + 7 * DAY_MS)):
            with pytest.raises(ForgedError):
                open_record(signed, *other)


@replays(keys.MEMBER_RECORD, keys.ACCUSATION)
def test_old_gossip_neither_revives_nor_evicts_a_member() -> None:
    config = GossipConfig(observers=4, quorum=1)
    node = Membership(OWNER, incarnation=1, now=0.0, rng=random.Random(0), config=config)

    def state_after(**statements: Any) -> State:
        raw = {kind: [statement.raw] for kind, statement in statements.items()}
        node.handle(Request(B.peer_id, write_message(Kinds.KIND_NEWS, Versions(), **raw)), 0.0)
        return node.member(A.peer_id).state

    here = build_member_record(A, incarnation=1, sequence=0)
    accused = build_accusation(B, A.peer_id, incarnation=1, failed=True)
    state_after(member_records=here)
    state_after(member_records=build_member_record(B, incarnation=1, sequence=0))
    assert state_after(accusations=accused) is not State.ALIVE
    assert state_after(member_records=here) is not State.ALIVE
    state_after(member_records=build_member_record(A, incarnation=2, sequence=0))
    assert state_after(accusations=accused) is State.ALIVE
    state_after(member_records=build_member_record(A, incarnation=2, sequence=1, left=True))
    assert state_after(member_records=here) is State.LEFT


@replays(keys.INTRODUCTION)
def test_an_introduction_is_for_one_swarm_until_it_expires() -> None:
    raw = make_introduction(
        A, name="ours", addrs=["/ip4/127.0.0.1/tcp/1"], kad_protocol="/k", valid_s=60, wall_ms=0
    ).SerializeToString()
    for other in (("theirs", 0), ("ours", 7 * DAY_MS)):
        with pytest.raises(ForgedError):
            open_introduction(raw, *other)


# Charters


@replays(keys.SERVICE_MANIFEST, service.OBJECTION, "RECORD_KIND_SERVICE")
def test_old_decisions_signatures_and_objections_change_no_charter() -> None:
    first = initial_charter(["ann", "bob"], 2)
    ann, bob = Person("ann", first), Person("bob", first)
    bob.lists = ann.lists
    refused = ann.proposes(START_MS + 1, access={"train": "owner"})
    bob.objects(refused, "no")
    bob.signs(ann.proposes(START_MS + 2, access={"infer": "owner"}), START_MS + 2)
    copied = ann.all_published()
    bob.signs(ann.proposes(START_MS + 3, access={"infer": "anyone"}), START_MS + 3)
    holds, stranger = ann.holds, Person("eve", initial_charter(["ann", "bob"], 2, START_MS + 9))
    for person in (ann, stranger):
        before = person.holds
        person.receives(copied)
        assert person.holds == before

    proposal = ann.proposes(START_MS + 4, access={"train": "owner"})
    again = ann.sees.find(proposal)
    assert ann.sees.stage_of(again, START_MS + 4) is Stage.OPEN
    objections = next(signed.objections for signed in copied if signed.objections)
    for old in ({"signatures": holds.signed.signatures}, {"objections": objections}):
        with pytest.raises(ForgedError):
            service.open_draft(records_pb2.SignedService(payload=again.payload, **old))
    key = service_key(ann.charter_id)
    outranking = make_record(
        B, key, SERVICE, term=holds.version + 1, sequence=1, ttl_s=60, issued_at_ms=START_MS,
        body=first.SerializeToString(),
    )  # fmt: skip
    with pytest.raises(ForgedError, match="differs from its version"):
        open_record(outranking, key, START_MS)


def test_an_old_display_name_does_not_replace_a_newer_one() -> None:
    old, new = (display_names.choose(A, name, at) for at, name in ((1, "Ann"), (2, "")))
    tracker, other = (service.ServiceTracker(display_names.list_id(k.peer_id)) for k in (A, B))
    for signed in (old, new, old):
        tracker.offer(signed)
    assert tracker.service.version == 2
    with suppress(ForgedError):
        other.offer(old)
    assert other.service is None


# Datasets


@replays(keys.DATASET_DESCRIPTOR, keys.DATASET_DROP, "RECORD_KIND_DATASET")
@in_virtual_time
async def test_a_dropped_dataset_stays_dropped_and_its_tombstone_drops_no_other(
    tmp_path: Path,
) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        swarm.found("a")
        owner, stranger = User(swarm).session, User(swarm, "stranger").session
        old = await datasets.register(owner, OWNER, "facts", *data(), "")
        await datasets.drop(owner, OWNER, "facts")
        with pytest.raises(P2PNetError):
            await datasets.upload(stranger, old, Samples(*data()))
        new = await datasets.register(owner, OWNER, "facts", *data(), "")
        await swarm.ask("a", data_pb2.DropDatasetRequest(drop=sign_drop(OWNER, old.dataset_id)))
        body = old.signed.SerializeToString()
        for place in old.keys:
            record = make_record(
                B, place, DATASET, term=1, sequence=1, ttl_s=60, issued_at_ms=wall_ms(), body=body
            )
            await swarm.keep(B.peer_id, place, record)
        assert await datasets.find(owner, "facts") == new


@in_virtual_time
async def test_a_stranger_cannot_bring_in_a_governors_dataset_from_elsewhere(
    tmp_path: Path,
) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        swarm.found("b")
        owner, stranger = User(swarm).session, User(swarm, "stranger").session
        elsewhere = await datasets.register(owner, OWNER, "facts", *data(), "")
        theirs = swarm["b"].joined
        swarm.found("a", name="second")
        swarm["b"].joined = theirs
        with pytest.raises(P2PNetError):
            await datasets.upload(stranger, elsewhere, Samples(*data()))
        request = data_pb2.StoreDatasetRequest(dataset=elsewhere.signed)
        assert (await swarm.ask("a", request, by="b")).HasField("refusal")
        assert await datasets.find(owner, "facts") is None


@replays(keys.WITHDRAWAL)
@in_virtual_time
async def test_a_withdrawal_deletes_no_later_dataset_and_none_in_another_community(
    tmp_path: Path,
) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        here, owner = swarm.found("a").community_id, User(swarm).session
        old = await datasets.register(owner, OWNER, "facts", *data(), "")

        async def send(community_id: str) -> None:
            removal = withdrawal_statements.Removal(old.dataset_id, old)
            signed = withdrawal_statements.sign_statement(OWNER, community_id, 1, [removal]).signed
            for is_repeated in (False, True):
                request = data_pb2.DropDatasetRequest(withdrawal=signed, is_repeated=is_repeated)
                await swarm.ask("a", request, by="stranger")

        await send(OTHER_NETWORK)
        assert await datasets.find(owner, "facts") == old
        await send(here)
        await asyncio.sleep(1)
        new = await datasets.register(owner, OWNER, "facts", *data(), "")
        await send(here)
        assert await datasets.find(owner, "facts") == new


@replays(keys.EXCLUSION)
@in_virtual_time
async def test_a_lifted_ban_stays_lifted_and_counts_in_no_other_community(tmp_path: Path) -> None:
    async with FedSwarm(tmp_path, "ab") as swarm:
        here = swarm.found("a").community_id

        async def is_banned_after(community_id: str, **fields: Any) -> bool:
            exclusion = Exclusion(community=community_id, ban=Ban(machine=B.peer_id, **fields))
            signed = OWNER.sign(keys.EXCLUSION, exclusion.SerializeToString(deterministic=True))
            request = InvitationsRequest(repeat=SignedExclusions(exclusions=[signed]))
            assert not (await swarm.ask("a", request, by="stranger")).HasField("table")
            return bool(swarm["a"].seats.is_banned(B.peer_id))

        assert not await is_banned_after(OTHER_NETWORK, version=1)
        assert await is_banned_after(here, version=1)
        assert not await is_banned_after(here, version=2, lifted=True)
        assert not await is_banned_after(here, version=1)


# Completeness


def signature_domains() -> set[bytes]:
    """The first argument of every `key.sign(domain, payload)` in the product, and `keys`' list."""
    found = {each for each in vars(keys).values() if isinstance(each, bytes) and b"/v1/" in each}
    for path in Path(p2pnet.__file__).parent.rglob("*.py"):
        text = path.read_text()
        for line in re.findall(r"""\.sign\(\s*(?:\w+\.)?([A-Z_]+|b"[^"]*"),""", text):
            known = getattr(keys, line, None) or getattr(service, line, None)
            found.add(known or f"{line} in {path.name}".encode())
    return found


def test_every_kind_of_signed_statement_has_a_replay_test() -> None:
    cases = {
        f"{message.name}.{field.name}"
        for message in (log_pb2.LogEntry.DESCRIPTOR, log_pb2.JobTerms.DESCRIPTOR)
        for field in message.oneofs_by_name["what"].fields
    }
    kinds = set(records_pb2.RecordKind.keys()) - {"RECORD_KIND_UNSPECIFIED"}
    assert signature_domains() | cases | kinds == COVERED
