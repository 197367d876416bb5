"""Adapters become frozen networks with merged weights, by a release or by `merge`."""

from __future__ import annotations

import json
import shutil
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import numpy as np
import pytest
from charter_club import STEP, Club, founded
from model_families import MIXTURE, saved
from released_models import TOKENS, X, trained
from released_models import model as model

from p2pnet import AsyncNetwork
from p2pnet.client.release_checks import committed
from p2pnet.community.releases import releases
from p2pnet.errors import ForgedError, RefusedError, UsageError
from p2pnet.graph.adapters import adapters_of
from p2pnet.graph.memory import sharing_key
from p2pnet.language.export import base_model, directory, frozen_network, released_adapter
from p2pnet.language.export.lora_merge import _Update

pytestmark = pytest.mark.runs_on("virtual asyncio")


def start_digest_of(adapter: Path) -> Any:
    return json.loads((adapter / "adapter_config.json").read_text())["base_model_name_or_path"]


@pytest.mark.medium
async def test_a_governor_merges_a_candidate_once(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter, session = await trained(club, model), club.ann.session
        session.reply_cache = tmp_path / "replies"
        made = await releases.release(session, club.ann.owner(), adapter.info, STEP, {})
        with mock.patch.object(frozen_network, "merged_state", side_effect=AssertionError):
            assert await releases.release(session, club.ann.owner(), adapter.info, STEP, {}) == made
            await releases.check_proposed(session, made)
            with pytest.raises(AssertionError):
                await releases.check_proposed(club.bob.session, made)
            made.model_digest = made.model_digest[::-1]
            with pytest.raises(ForgedError):
                await releases.check_proposed(session, made)


@pytest.mark.medium
async def test_an_adapter_is_released_merged(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model)
        assert (await club.decide(release=STEP, of=adapter.name))["stage"] == "decided"
        release = await club.eve.network(club.charter)
        assert not adapters_of(await release.graph())
        np.testing.assert_allclose(await release(X), await adapter(X), atol=1e-4)
        again = await releases.release(club.ann.session, club.ann.owner(), adapter.info, STEP, {})
        assert again.network_id == release.info.network_id
        for name, weights in (("lm.gguf", "int8"), ("lm", "bfloat16")):
            await release.export(tmp_path / name, merge=True, weights=weights)
            await club.eve.verify_release(tmp_path / name, club.charter)
        await release.export(tmp_path / "whole", merge=True)  # unsharded, as in earlier versions
        with mock.patch.object(directory, "SHARD_BYTES_MAX", 20_000):
            await club.eve.verify_release(tmp_path / "whole", club.charter)
        await (await club.eve.network("lm")).export(tmp_path / "base.gguf")
        with pytest.raises(UsageError, match="is not the release"):
            await club.eve.verify_release(tmp_path / "base.gguf", club.charter)


@pytest.mark.more
async def test_a_merged_release_still_exports_its_adapter(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model, weights="int4")
        wanted = await adapter.export(tmp_path / "trained")
        await club.decide(release=STEP, of=adapter.name)
        await adapter.cancel()
        for name in [row["name"] for row in await club.ann.datasets(internal=True)]:
            with pytest.raises(UsageError, match="needs it, until `p2pnet cancel"):
                await club.ann.drop_data(name)
        release = await club.eve.network(club.charter)
        found = await release.export(tmp_path / "released")
        assert (found.model_digest, found.keys()) == (wanted.model_digest, wanted.keys())
        for file in (tmp_path / "trained").iterdir():
            if file.name == "README.md":  # only one of the cards describes a release
                continue
            assert (tmp_path / "released" / file.name).read_bytes() == file.read_bytes()
        await club.eve.verify_release(tmp_path / "released", club.charter)
        await (await release.merge("next")).export(tmp_path / "next")
        assert base_model.ADAPTER_KEY not in (tmp_path / "next" / "config.json").read_text()

        await club.decide(access={"export": "owner"})
        with pytest.raises(RefusedError):
            await release.export(tmp_path / "stolen")
        rows = await club.eve.datasets(internal=True)
        (stored,) = (row for row in rows if row["name"].startswith("adapter-"))
        public = (await club.eve.samples(stored["name"]))[0].tobytes()
        assert not any(weight.tobytes() in public for weight in wanted.values())


@pytest.mark.more
async def test_a_mixture_s_release_shares_what_is_unchanged(model: Path, tmp_path: Path) -> None:
    sizes = {"vocab_size": 384, "num_hidden_layers": 1, "moe_intermediate_size": 32}
    saved(mixture := tmp_path / "mixture", "qwen3_moe", MIXTURE | sizes | {"norm_topk_prob": True})
    for name in ("tokenizer.json", "tokenizer_config.json"):
        shutil.copy(model / name, mixture)
    async with founded(tmp_path) as club:
        base = await club.ann.import_model(mixture, name="lm", weights="int4")
        adapter = await base.adapter(2, lr=0.02, target_modules=["q_proj", "v_proj"])
        await adapter.train((TOKENS, TOKENS), batch_size=8)
        wanted = await adapter.export(tmp_path / "trained")
        assert (await club.decide(release=STEP, of=adapter.name))["stage"] == "decided"
        release = await club.eve.network(club.charter)

        before, after = await sharing_keys(club, base), await sharing_keys(club, release)
        assert [vnode for vnode in after if after[vnode] != before[vnode]] == ["layers.0.self_attn"]
        assert after["layers.0.mlp.experts0"]
        exact = await adapter(X)
        assert np.abs(await release(X) - exact).mean() < np.abs(await base(X) - exact).mean() / 5

        assert (await release.export(tmp_path / "released")).model_digest == wanted.model_digest
        configs = [tmp_path / name / "adapter_config.json" for name in ("trained", "released")]
        assert configs[0].read_text() == configs[1].read_text()
        for weights in ("", "int4", "int8"):
            await release.export(path := tmp_path / f"lm{weights}.gguf", weights=weights)
            await club.eve.verify_release(path, club.charter)
        await base.export(tmp_path / "base.gguf")
        with pytest.raises(UsageError, match="is not the release"):
            await club.eve.verify_release(tmp_path / "base.gguf", club.charter)


async def sharing_keys(club: Club, network: AsyncNetwork) -> dict[str, bytes]:
    """Equal keys mean equal states, which a host holds once on its disk and in its memory."""
    graph = await network.graph()
    _, states = await committed(club.ann.session, network.info, graph)
    return {vnode: sharing_key(graph, vnode, ref.digest) for vnode, ref in states.items()}


@pytest.mark.medium
async def test_an_earlier_int8_release_of_int4_is_signed(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model, weights="int4")
        with mock.patch.object(releases, "Merge", partial(frozen_network.Merge, weights="int8")):
            proposal = await club.ann.propose(release=STEP, of=adapter.name)
        assert (await club.bob.sign(proposal["id"]))["stage"] == "decided"
        release = await club.eve.network(club.charter)
        assert (await release.graph()).weights == "int8"
        await club.eve.verify_release(charter=club.charter)
        assert (await release(X)).shape == (await adapter(X)).shape
        again = await releases.release(club.ann.session, club.ann.owner(), adapter.info, STEP, {})
        assert again.network_id == release.info.network_id


async def test_governors_notice_another_adapter(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model)
        with mock.patch.object(released_adapter, "model_digest", return_value="0" * 64):
            proposal = await club.ann.propose(release=STEP, of=adapter.name)
        with pytest.raises(ForgedError, match="does not have the weights of lm-adapter"):
            await club.bob.sign(proposal["id"])
        with pytest.raises(ForgedError, match="is damaged"):
            await (await club.bob.network(f"lm-adapter-{STEP}")).export(tmp_path / "adapter")


@pytest.mark.medium
async def test_governors_notice_a_release_without_the_update(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model)
        with mock.patch.object(_Update, "added_to", side_effect=lambda values, rows: values):
            proposal = await club.ann.propose(release=STEP, of=adapter.name)
        with pytest.raises(ForgedError, match="does not have the weights of lm-adapter"):
            await club.bob.sign(proposal["id"])


async def test_what_earlier_versions_made_still_works(model: Path, tmp_path: Path) -> None:
    """They recorded no base model, and released an adapter beside its base weights."""
    async with founded(tmp_path) as club:
        with (
            mock.patch.object(base_model, "named", lambda files, *name: files),
            mock.patch.object(releases, "adapters_of", return_value={}),
        ):
            adapter = await trained(club, model)
            proposal = await club.ann.propose(release=STEP, of=adapter.name)
        base = await club.ann.network("lm")
        assert (await club.ann.import_model(model, name="lm")).info == base.info
        assert (await club.bob.sign(proposal["id"]))["stage"] == "decided"
        release, path = await club.eve.network(club.charter), tmp_path / "adapter"
        await release.export(path)
        config = json.loads((path / "adapter_config.json").read_text())
        (path / "adapter_config.json").write_text(
            json.dumps(config | {"base_model_name_or_path": None})
        )
        await club.eve.verify_release(path, club.charter)
        assert config["base_model_name_or_path"] == "lm"
        merged = await release.merge("merged")
        np.testing.assert_allclose(await merged(X), await adapter(X), atol=1e-4)


@pytest.mark.medium
async def test_a_second_generation_trains_on_the_first(model: Path, tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        adapter = await trained(club, model, weights="int4", access={"export": "owner"})
        await adapter.export(tmp_path / "first")
        with pytest.raises(RefusedError):
            await (await club.eve.network(adapter.name)).merge("stolen")
        merged = await adapter.merge("lm2")
        assert (await merged.graph()).weights == "int4"
        wanted, before = await adapter(X), await (await club.ann.network("lm"))(X)
        assert np.abs(await merged(X) - wanted).mean() < np.abs(before - wanted).mean() / 10
        with pytest.raises(RefusedError):
            await (await club.eve.network("lm2")).weights()
        second = await merged.adapter(2)
        await second.train((TOKENS[:8], TOKENS[:8]))
        await second.export(tmp_path / "second")
        assert (start_digest_of(tmp_path / "first"), start_digest_of(tmp_path / "second")) == (
            "tiny",
            "lm2",
        )


async def test_a_fully_trained_network_is_frozen(tmp_path: Path) -> None:
    async with founded(tmp_path) as club:
        await club.train()
        merged = await club.network.merge("frozen")
        assert not (await merged.graph()).trainable
        assert await merged.digest() == await club.network.digest()
        with pytest.raises(UsageError, match="p2pnet merge small"):
            await club.network.export(tmp_path / "small.npz", merge=True)
