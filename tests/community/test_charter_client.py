"""Governors release a model and restrict its training, and unmodified peers enforce that."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from charter_club import STEP, SessionWithLists, User, founded
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)
from job_swarm import FedSwarm, data, ended
from memory_wire import keypair_of
from restricted_requests import requests
from small_network import SMALL, batch

from p2pnet.api.network_weights import write_weights
from p2pnet.client import submission
from p2pnet.client.release_checks import digest_of
from p2pnet.community.charters import charters
from p2pnet.community.releases import releases
from p2pnet.compute.state import model_digest
from p2pnet.errors import ForgedError, RefusedError, UsageError
from p2pnet.hops.refusals import NO_ACCESS
from p2pnet.records import service
from p2pnet.records.list_store import ListStore
from p2pnet.records.manifest import Terms, open_manifest
from p2pnet.v1.records_pb2 import Pin, Release, SignedService

pytestmark = pytest.mark.runs_on("virtual asyncio")


# Releases


@pytest.mark.medium
async def test_a_release_is_signed_exported_and_verified(tmp_path: Path) -> None:
    """Its BatchNorm has running statistics but no parameters; only governors may export.

    Its `gain` has another name in the file than in the signed digest.
    """
    norm = {"id": "fc1.norm", "type": "BatchNorm1d", "config": {"num_features": 8, "affine": False}}
    gain = {"id": "gain", "type": "Weighted", "config": {"function": "mul", "shape": [8]}}
    spec = SMALL | {"nodes": [SMALL["nodes"][0], norm, gain, *SMALL["nodes"][1:]]}
    allow = sorted(keypair_of(name).peer_id for name in "ab")
    async with founded(tmp_path, spec, allow=allow) as club:
        await club.decide(access={"export": "owner"})
        await club.train()
        assert (await club.decide(release=STEP, of="small"))["stage"] == "decided"
        release, file = await club.bob.network(club.charter), tmp_path / "model.safetensors"
        assert release.info.manifest is not None
        assert open_manifest(release.info.manifest).orchestrators == allow
        weights = await release.export(file)
        signed = (await club.eve.verify_release(file, club.charter))["model_digest"]
        assert signed == model_digest(weights) == await club.network.digest()
        assert (await club.bob.verify_release(step=STEP))["model_digest"] == signed
        assert (await (await club.eve.network(club.charter)).evaluate(data()))["step"] == STEP
        write_weights(file, weights)  # as 0.7.0 exported it
        assert (await club.eve.verify_release(file, club.charter))["model_digest"] == signed
        weights["out.bias"][0] += 1
        write_weights(file, weights)
        with pytest.raises(UsageError, match=f"is not the release small-7: .* {signed} was signed"):
            await club.eve.verify_release(file, club.charter)


async def test_the_id_of_a_service_is_not_a_charter(tmp_path: Path) -> None:
    key, lists = keypair_of("ann"), ListStore()
    payload = service.make_payload("plain", 1, [key.public_key], version=1)
    lists.add(signed := SignedService(payload=payload, signatures=[service.sign(payload, key)]))
    async with FedSwarm(tmp_path, "a") as swarm:
        with pytest.raises(UsageError, match="is a service, not a charter"):
            await User(swarm, "eve", lists).charter(service.open_service(signed).service_id)


async def test_the_dashboard_shows_no_charter_for_a_plain_service(tmp_path: Path) -> None:
    key, lists = keypair_of("ann"), ListStore()
    payload = service.make_payload("plain", 1, [key.public_key], version=1)
    lists.add(signed := SignedService(payload=payload, signatures=[service.sign(payload, key)]))
    charters.choose(tmp_path, service.open_service(signed).service_id)
    async with FedSwarm(tmp_path, "a") as swarm:
        assert (
            await charters.dashboard_json(SessionWithLists(swarm, "eve", lists), tmp_path) is None
        )


async def test_export_signs_with_the_release_key(tmp_path: Path) -> None:
    key, file = ec.derive_private_key(7, ec.SECP256R1()), tmp_path / "model.safetensors"
    private, public = tmp_path / "private.pem", tmp_path / "public.pem"
    private.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    half = key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)
    public.write_bytes(half)
    async with founded(tmp_path, threshold=1) as club:
        await club.train()
        await club.ann.propose(release=STEP, of="small", release_key=public)
        release = await club.bob.network(club.charter)
        with pytest.raises(UsageError, match="has no private key"):
            await release.export(file, sign=public)
        assert not file.exists()
        await release.export(file, sign=private)
    assert "dsseEnvelope" in (tmp_path / "model.safetensors.sig").read_text()


async def test_governor_does_not_sign_a_misdescribed_release(tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        await club.train()
        ann, trained = club.ann, club.network.info
        right = await releases.release(ann.session, ann.owner(), trained, STEP, {})
        earlier = await releases.release(ann.session, ann.owner(), trained, STEP - 1, {})
        tanh = [node | {"type": "Tanh"} if node["id"] == "act" else node for node in SMALL["nodes"]]
        other = await ann.submit(SMALL | {"name": "other", "nodes": tanh, "trainable": False})
        for change, why in (
            ({"network_id": earlier.network_id}, f"but {right.model_digest} was signed"),
            ({"network_id": trained.network_id}, "can be trained"),
            ({"network_id": other.info.network_id}, "has other layers than small"),
            ({"step": STEP - 1}, "does not have the weights of small after step 6"),
        ):
            wrong = Release()
            wrong.CopyFrom(right)
            wrong.MergeFrom(Release(**change))
            with pytest.raises(ForgedError, match=why):
                await club.bob.sign(await club.propose_unchecked(wrong))
        assert (await club.bob.charter())["release"] is None


@pytest.mark.parametrize("version", ["this", "earlier"])
@pytest.mark.medium
async def test_release_with_unsigned_weights_cannot_be_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, version: str
) -> None:
    if version == "earlier":
        monkeypatch.setattr(releases, "Terms", lambda allow, pin: Terms(allow))
    async with founded(tmp_path, threshold=1) as club:
        await club.train()
        ann, x = club.ann, batch(1)[0]
        made = await releases.release(ann.session, ann.owner(), club.network.info, STEP, {})
        await club.propose_unchecked(made)
        release = await club.eve.network(club.charter)
        np.testing.assert_allclose(await release(x), await club.network(x), atol=1e-5)
        made.model_digest = "0" * 64
        await club.propose_unchecked(made)
        release = await club.eve.network(club.charter)
        for use in (
            lambda: release(x),
            lambda: release.evaluate(data()),
            lambda: anext(release.serve(1)),
            lambda: release.export(tmp_path / "model.npz"),
            lambda: release.adapter(),
            lambda: club.eve.fork("mine", club.charter, of=club.charter),
            lambda: club.eve.verify_release(charter=club.charter),
        ):
            with pytest.raises(ForgedError, match=f"but {made.model_digest} was signed"):
                await use()
        assert not (tmp_path / "model.npz").exists()


async def test_a_first_orchestrator_cannot_swap_the_pinned_states(tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        session, states = club.ann.session, await club.ann.session.snapshot(club.network.info)
        graph = releases.frozen(await club.network.graph(), "release")
        terms = Terms(pin=Pin(states_digest=bytes(32), model_digest="0" * 64))
        with pytest.raises(UsageError, match="does not name the states that its manifest pins"):
            await submission.submit(session, graph, club.ann.owner(), {}, terms=terms, kept=states)


async def test_the_digest_of_states_does_not_depend_on_how_vnodes_are_named(tmp_path: Path) -> None:
    linear = {"type": "Linear", "config": {"in_features": 6, "out_features": 6}}
    spec = SMALL | {"nodes": [{"id": id, **linear} for id in ("a", "a.c", "a-b", "a_b", "a.c.d")]}
    async with founded(tmp_path, spec) as club:
        session, info = club.ann.session, club.network.info
        assert (
            await digest_of(session, info, await session.snapshot(info))
            == await club.network.digest()
        )


# Training


async def test_a_decision_reaches_a_network_that_was_never_released(tmp_path: Path) -> None:
    """This also holds if the proposer decides alone. `owner` means all governors."""
    async with founded(tmp_path, threshold=1) as club:
        await club.ann.propose(access={"train": "owner"})
        with pytest.raises(RefusedError, match="only the governors of small may train it"):
            await (await club.eve.network("small")).train(data())
        await (await club.bob.network("small")).train(data(), batch_size=8)
        assert (await club.network.status()).committed_step == STEP


@pytest.mark.parametrize("mode", [{}, {"rounds": {"steps": STEP}, "cut_every": STEP}], ids=str)
@pytest.mark.more
async def test_only_listed_data_trains_a_model(tmp_path: Path, mode: dict[str, Any]) -> None:
    async with founded(tmp_path, SMALL | mode) as club:
        x, y = data()
        listed = (await club.ann.register_data("right", (x, y)))["dataset_id"]
        await club.decide(train_on=["right"])
        network, wrong = await club.eve.network("small"), (x, (y + 1) % 3)
        for train in (network.train, network.begin_job, lambda pair: network.train_step(*pair)):
            with pytest.raises((UsageError, RefusedError), match=f"train small --data {listed}"):
                await train(wrong)
        host = (await network.locate("fc1"))[0]["peer_id"]
        for request in requests(network.info.network_id, "fc1")["train"]:
            reply, _ = await club.eve.session.hop(host, request, None, timeout_s=5.0)
            assert (reply.refusal.code, listed in reply.refusal.detail) == (NO_ACCESS, True)
        assert (await network.status()).step == 0
        for same in ("right", (x, y)):
            await network.train(same, batch_size=8)
        assert (await network.status()).committed_step == 2 * STEP
        await club.decide(train_on=[])
        await network.train(wrong, batch_size=8)


@pytest.mark.parametrize("mode", ["step by step", "job", "rounds"])
@pytest.mark.medium
async def test_training_on_other_data_ends_with_the_decision(tmp_path: Path, mode: str) -> None:
    rounds = {"rounds": {"steps": STEP}, "cut_every": STEP} if mode == "rounds" else {}
    async with founded(tmp_path, SMALL | rounds) as club:
        x, y = data()
        await club.ann.register_data("right", (x, y))
        proposal = await club.ann.propose(train_on=["right"])
        network = await club.eve.network("small")
        if mode == "step by step":
            await network.train_step(x, y)
            await club.bob.sign(proposal["id"])
            with pytest.raises((UsageError, RefusedError), match="only on the datasets"):
                await network.train_step(x, y)
        else:
            await network.begin_job((x, (y + 1) % 3), epochs=10_000)
            await club.bob.sign(proposal["id"])
            assert "only on the datasets" in (await asyncio.wait_for(ended(network), 60))["detail"]
        before = (await network.status()).committed_step
        await network.train("right", batch_size=8)
        assert (await network.status()).committed_step == before + STEP


async def test_callers_cannot_train_experts_under_listed_data(tmp_path: Path) -> None:
    """These are the calls that the hivemind gateway makes for its callers."""
    spec = {key: value for key, value in SMALL.items() if key != "loss"} | {"experts": "train"}
    async with founded(tmp_path, spec | {"loss": {"id": "loss", "type": "GivenGradient"}}) as club:
        x, gradient = batch(1)[0], np.ones((4, 3), np.float32)
        await club.ann.register_data("right", (x, gradient))
        await club.decide(train_on=["right"])
        network = await club.eve.network("small")
        with pytest.raises(RefusedError, match="only on the datasets"):
            await network.backward(x, gradient)
        with pytest.raises(RefusedError, match="only on the datasets"):
            await network.backward_parts({"out": [x, gradient]})


# Forks


async def test_fork_is_independent_and_warns_of_the_originals_proposals(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with founded(tmp_path) as club:
        await club.train()
        await club.decide(access={"train": "owner"})
        fork = await club.bob.fork("mine", of="small")
        assert (await (await club.eve.network("mine")).access())["train"] == "owner"
        assert await club.bob.proposals() == []
        assert not caplog.text
        await club.ann.propose(threshold=1)
        assert await club.bob.proposals() == []
        assert (
            f"proposals for you to sign: `p2pnet proposals --charter {club.charter}`" in caplog.text
        )
        await club.bob.propose(access={"train": "anyone"})
        assert (await club.network.access())["train"] == "owner"
        with pytest.raises(UsageError, match="under another charter, club"):
            await club.bob.apply_charter("small", fork["charter"])
