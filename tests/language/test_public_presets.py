"""In a public swarm, imported models and adapters are verified, and only their owners'."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest
from node_users import public_swarm, user_of
from scripted_model import published

from p2pnet.errors import RefusedError

pytestmark = [pytest.mark.runs_on("virtual asyncio"), pytest.mark.medium]

OWNERS = {"train": "owner", "infer": "anyone", "export": "owner"}


async def test_imports_are_verified_if_they_are_trained(tmp_path: Path) -> None:
    published(tmp_path / "model")
    async with public_swarm(tmp_path / "swarm", "ae") as swarm:
        load = partial(user_of(swarm, "a").import_model, tmp_path / "model")
        for name, options, check in (
            ("frozen", {}, "off"),
            ("steps", {"train": ["norm"]}, "all"),
            ("rounds", {"train": ["norm"], "rounds": 5}, "all"),
            ("unverified", {"train": ["norm"], "check": "off"}, "off"),
        ):
            made = await load(name=name, **options)
            assert ((await made.graph()).check_mode, await made.access()) == (check, OWNERS)
            assert (await load(name=name, **options)).info.network_id == made.info.network_id


async def test_adapters_are_verified_and_their_owners_even_if_the_base_is_open(
    tmp_path: Path,
) -> None:
    published(tmp_path / "model")
    async with public_swarm(tmp_path / "swarm", "ae") as swarm:
        base = await user_of(swarm, "a").import_model(tmp_path / "model", name="base")
        theirs = await user_of(swarm, "e").network("base")
        with pytest.raises(RefusedError, match="p2pnet access base --export"):
            await theirs.adapter(name="early")
        await base.access(train="anyone", export="anyone")
        for name, options, check in (
            ("steps", {}, "all"),
            ("rounds", {"rounds": 5}, "all"),
            ("unverified", {"check": "off"}, "off"),
        ):
            made = await theirs.adapter(name=name, **options)
            assert ((await made.graph()).check_mode, await made.access()) == (check, OWNERS)
            again = await theirs.adapter(name=name, rounds=options.get("rounds"))
            assert again.info.network_id == made.info.network_id
        assert await (await made.merge("merged")).access() == OWNERS
