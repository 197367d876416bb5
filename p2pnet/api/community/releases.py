"""The client's methods for a charter's releases."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.api.community.base import (
    WEIGHTS_TIMEOUT_S,
    as_list,
)
from p2pnet.api.community.charters import CharterMethods
from p2pnet.base.waits import working
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import NetworkInfo
from p2pnet.community.charters import charters
from p2pnet.community.charters.charter_actions import Governed
from p2pnet.community.releases import (
    release_keys,
    release_pruning,
    stored_comparisons,
    withdrawn_weights,
)
from p2pnet.community.releases.release_list import list_releases
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.records.charter import is_release, release_shown
from p2pnet.records.manifest import is_network_id, open_manifest, pin_of
from p2pnet.records.release_numbers import NumberedRelease, number_in, number_of, select
from p2pnet.v1.records_pb2 import Release

Compared = Callable[[dict[str, Any]], object]
"""Gets the `comparison` of a release before it is signed, and may raise to prevent that."""


class ReleaseMethods(CharterMethods):
    """Lists, verifies and prunes releases, and prepares those that are proposed."""

    async def releases(self, name: str = "") -> list[dict[str, Any]]:
        """Lists the releases of a community or a charter's id, oldest first, as `p2pnet releases`.

        Raises:
            NotFoundError: no online peer knows the charter, or all of its decisions.
        """
        community = await with_timeout(self.session.community())
        named = (community.release_named(name) if community else "") or name
        given, at, wanted = named.partition("@")
        if named and not is_network_id(given):
            yours = f"{community.name!r}" if community else "its link as --bootstrap"
            raise NotFoundError(
                f"{given[:80]!r} is neither your community nor a charter's id: give {yours}"
            )
        charter_id = await self._charter_id(given)
        rows = await with_timeout(list_releases(self.session, charter_id), WEIGHTS_TIMEOUT_S)
        return [rows[(await self._select(charter_id, wanted)).number - 1]] if at else rows

    async def release_key(self, charter: str = "") -> str:
        """Returns the public key that signs exported releases, as PEM; raises NotFoundError."""
        return release_keys.pem_of(await self._find_charter(charter))

    async def verify_release(
        self, path: str | Path = "", charter: str = "", *, step: int | str | None = None
    ) -> dict[str, Any]:
        """Verifies weights against the model digest that the governors signed. Returns the release.

        Args:
            path: an exported .safetensors file or directory; by default the weights in the swarm.
            step: a release's step, or its number such as "v2"; by default the current release.

        Raises:
            UsageError: `path` is not this release.
            ForgedError: the weights in the swarm differ from the signed ones.
        """
        from p2pnet.api.community.release_files import check_export
        from p2pnet.community.releases import releases

        charter_id = (await self._find_charter(charter)).charter_id
        info = await self._find(f"{charter_id}@{step}" if step else charter_id)
        assert info.release is not None
        if path:
            await check_export(self.session, AsyncNetwork(self, info), Path(path))
        else:
            await with_timeout(releases.verify(self.session, info), WEIGHTS_TIMEOUT_S)
        return release_shown(info.release)

    async def prune(
        self,
        releases: Sequence[str] = (),
        charter: str = "",
        *,
        withdrawn: bool = False,
        dry_run: bool = False,
    ) -> list[dict[str, Any]]:
        """Deletes superseded releases, such as "v1", or else undecided ones, as `p2pnet prune`.

        Args:
            withdrawn: delete the releases and other networks that have learned withdrawn data:
                all, or those named in `releases`. A row's "stays" says why one is not deleted.
            dry_run: with `withdrawn`, only list them.

        Raises:
            UsageError: one is current or proposed again, or another governor's. None is deleted.
        """
        session, me, names = self.session, self.owner(), as_list(releases)
        if withdrawn:
            state = await self._find_charter(charter)
            work = withdrawn_weights.prune(session, me, state, names, dry_run=dry_run)
        elif dry_run:
            raise UsageError("--dry-run lists what has learned withdrawn data: add --withdrawn")
        else:
            work = release_pruning.prune(session, me, await self._charter_id(charter), names)
        return await with_timeout(work, WEIGHTS_TIMEOUT_S)

    async def _select(self, charter_id: str, wanted: str) -> NumberedRelease:
        name = (await self._find_charter(charter_id)).current.name
        found = await with_timeout(charters.find_releases(self.session, charter_id))
        return select(found, name, wanted)

    async def _review(
        self, validation: Sequence[str], compare: bool | Compared, state: Governed, release: Release
    ) -> dict[str, Any]:
        """Compares a release that is about to be signed. Returns more keys for its proposal."""
        from p2pnet.api.community import release_comparison

        number = comparison = None
        earlier: Sequence[NumberedRelease] = ()
        with suppress(NotFoundError):
            earlier = await with_timeout(charters.find_releases(self.session, state.charter_id))
            number = number_of(earlier, release)
        if compare:
            released = [each.release for each in earlier]
            work = release_comparison.compare(self, state, release, as_list(validation), released)
            if (comparison := await with_timeout(work, WEIGHTS_TIMEOUT_S)) is not None:
                # After a rollback, a release keeps the comparison with its predecessor.
                if comparison["replies"] and state.community and number == len(earlier) + 1:
                    await stored_comparisons.store(
                        self.session, self.owner(), release.model_digest, comparison["replies"]
                    )
                (release_comparison.warn_if_worse if compare is True else compare)(comparison)
        return {"release_number": number, "comparison": comparison}

    async def _release(
        self, state: Governed, of: str, step: int | str, name: str, allow: Sequence[str]
    ) -> Release:
        from p2pnet.community.releases import releases

        session, me, access = self.session, self.owner(), state.access
        if isinstance(step, str) and number_in(step):
            if of or name or allow:
                raise UsageError(f"{step} is a release already: omit --of, --as and --allow")
            return await self._rollback(state, await self._select(state.charter_id, step))
        trained = await self._main_network(state, of)
        if step == "latest":
            if not (name or allow) and (earlier := await self._decided_as(state, trained)):
                return await self._rollback(state, earlier)
            step = await with_timeout(releases.latest_step(session, trained), WEIGHTS_TIMEOUT_S)
        elif step == "best":
            step = await with_timeout(releases.best_step(session, trained), WEIGHTS_TIMEOUT_S)
        elif isinstance(step, str) or step < 1:
            raise UsageError(
                f"a release is of a step from 1 on, 'best', 'latest' or 'v1', not {step!r}"
            )
        if not name:
            check = release_pruning.check_not_pruned(session, state.charter_id, trained, step)
            await with_timeout(check)
        work = releases.release(session, me, trained, step, access, name, as_list(allow))
        with working("storing and verifying the release's weights"):
            release = await with_timeout(work, WEIGHTS_TIMEOUT_S)
        await self.apply_charter(release.network_id, state.charter_id)
        await release_pruning.prune_abandoned(session, me, state, release)
        return release

    async def _decided_as(self, state: Governed, network: NetworkInfo) -> NumberedRelease | None:
        """The charter's release that a network is, if any."""
        signed = network.manifest
        if signed is None or pin_of(open_manifest(signed)) is None:
            return None
        found = await with_timeout(charters.find_releases(self.session, state.charter_id))
        return next((each for each in found if is_release(each.release, signed)), None)

    async def _rollback(self, state: Governed, earlier: NumberedRelease) -> Release:
        from p2pnet.community.releases import releases

        if earlier.is_current:
            raise UsageError(f"v{earlier.number} is the current release: see `p2pnet releases`")
        work = releases.check_kept(self.session, state.charter_id, earlier.number)
        await with_timeout(work, WEIGHTS_TIMEOUT_S)
        return earlier.release
