"""The client's methods for changing a charter."""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from p2pnet.api.community.base import (
    WEIGHTS_TIMEOUT_S,
    Uses,
    as_list,
)
from p2pnet.api.community.releases import Compared, ReleaseMethods
from p2pnet.base.clock import wall_ms
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.networks import NetworkRef, network_name
from p2pnet.client.results import Proposal
from p2pnet.community.charters import (
    charters,
    community_proposals,
    data_proposals,
    governed_networks,
)
from p2pnet.community.charters.appointments import Appointments
from p2pnet.community.charters.charter_actions import Governed, Stage
from p2pnet.community.migration import migration
from p2pnet.community.releases import release_keys, withdrawn_weights
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.records.charter import LAPSE_MS
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)


def _names(networks: NetworkRef | Sequence[NetworkRef]) -> list[str]:
    if isinstance(networks, str) or not isinstance(networks, Iterable):
        return [network_name(networks)]
    return list(map(network_name, networks))


class ProposalMethods(ReleaseMethods):
    """Lists, makes and signs proposals, and objects to them."""

    async def proposals(self, charter: str = "", *, closed: bool = False) -> list[dict[str, Any]]:
        """Lists the open proposals; with `closed`, also those that can no longer be decided.

        If the default charter is a fork, this warns of proposals in the original charter that await
        your signature.
        """
        state = await self._find_charter(charter)
        original = None
        if not charter:
            original = await with_timeout(charters.forked_from(self.session, state))
        if original is not None and charters.awaits(original, self.owner()):
            logger.warning(
                "%s, which you have forked, has proposals for you to sign: `p2pnet proposals "
                "--charter %s`", original.current.name, original.charter_id,
            )  # fmt: skip
        rows = charters.proposals_json(state, whole=closed)
        await with_timeout(data_proposals.describe(self.session, rows))
        return rows

    async def propose(
        self,
        charter: str = "",
        *,
        release: int | str | None = None,
        of: NetworkRef = "",
        name: str = "",
        allow: Sequence[str] = (),
        add_governors: Sequence[str] = (),
        remove_governors: Sequence[str] = (),
        add_trusted: Sequence[str] = (),
        remove_trusted: Sequence[str] = (),
        fingerprints: Sequence[str] = (),
        private: bool = False,
        check: str | None = None,
        verifiers: int | None = None,
        sample_registered: bool | None = None,
        threshold: int | None = None,
        access: Uses | None = None,
        train_on: Sequence[str] | None = None,
        add_data: Sequence[str] = (),
        remove_data: Sequence[str] = (),
        member_data_bytes: int | None = None,
        host: Sequence[NetworkRef] = (),
        drop: Sequence[NetworkRef] = (),
        release_key: str | Path = "",
        why: str = "",
        lapses_in_s: float = LAPSE_MS / 1000,
        validation: Sequence[str] = (),
        compare: bool | Compared = True,
        compare_only: bool = False,
    ) -> Proposal:
        """Proposes a change to the charter and signs it. Returns the proposal.

        Args:
            release: release the weights as committed after this step, "best" for the commit with
                the best validation score, or "latest". A number such as "v2" rolls back to that.
            of: the network that `release` and `train_on` refer to; by default as last time.
            name: the release's name; by default the network's name plus `-STEP`.
            allow: the peers that may orchestrate the release; by default as for the network.
            add_governors, remove_governors: public keys; in a community, also as for `add_trusted`.
            add_trusted, remove_trusted: a community's nodes, each by machine name, id, or an id's
                beginning or end. Once this is decided, `migrate` runs.
            fingerprints: confirm the added keys that are not given in full, with what `p2pnet
                charter fingerprint` prints on their machines.
            private: make a public community private, for good. Its present members get seats.
            check, verifiers: as for `create_community`.
            sample_registered: whether only a sample of registered machines' updates is verified.
            threshold: how many governors must sign future decisions.
            access: who may use the model, as in a spec.
            train_on: the only data that the model may be trained on, named as for `p2pnet train
                --data`. An empty list allows any data.
            add_data, remove_data: instead, in a community: datasets that join or leave its
                training mix, by name or id. `NAME#weight=W` sets a weight; a file is registered.
                `NAME#without=2,5` leaves out those examples, also from their author's later data.
                The proposal includes your open one, if that changes only the mix. You withdraw from
                those that it corrects; if nothing else changes, the withdrawn one is returned.
            member_data_bytes: how much a member may store in datasets that are not in the mix.
            host, drop: networks that volunteers start or stop hosting.
            release_key: a PEM file with the public P-256 key that signs exported releases.
            lapses_in_s: how long the proposal stays open.
            validation: the held-out data on which `release` and the current release are compared,
                named as for `p2pnet evaluate --data`. By default that of its job.
            compare: False skips that, and so releases even a worse model.
            compare_only: sign nothing, and return the release's "name", "step", "release_number"
                and "comparison". Its weights stay stored until it is decided or pruned.

        Raises:
            UsageError: the proposal is invalid or changes nothing, or you are not a governor.
            WorseReleaseError: `release` is clearly worse, or cannot be compared. Nothing is signed.
        """
        of = network_name(of)
        if release is None and (name or allow or (of and not train_on)):
            raise UsageError("--of, --as and --allow describe a release: add --release STEP")
        if validation and (release is None or not compare):
            raise UsageError("--validate compares releases: add --release, and omit --no-compare")
        if compare_only and (release is None or not compare):
            raise UsageError("--compare-only is for releases: add --release, and omit --no-compare")
        session, me, state = self.session, self.owner(), await self._find_charter(charter)
        state.check_governor(me)  # before anything is registered or submitted
        if compare_only and release is not None:
            made = await self._release(state, of, release, name, allow)
            return await self._compare_only(validation, compare, state, made)
        data_proposals.check_options(state, train_on, member_data_bytes)
        people = (add_trusted, remove_trusted, add_governors, remove_governors)
        appointed = community_proposals.appoint(
            session, me, state, Appointments(*map(as_list, people)), as_list(fingerprints)
        )
        changes = await with_timeout(appointed)
        changes = replace(
            changes,
            private=private,
            check=check,
            verifiers=verifiers,
            sample_registered=sample_registered,
            threshold=threshold,
            access=access,
            member_data_bytes=member_data_bytes,
            release_key=release_keys.read_public(Path(release_key)) if release_key else None,
            networks=(*changes.networks, *await self._network_ids(_names(host))),
            drop=await self._listed_ids(state, _names(drop)),
            datasets=None if train_on is None else await self._dataset_ids(state, of, train_on),
            release=None
            if release is None
            else await self._release(state, of, release, name, allow),
        )
        lapse_ms = round(lapses_in_s * 1000)
        mix_changes = await data_proposals.mix_changes(
            session, me, state, as_list(add_data), as_list(remove_data), lapse_ms
        )
        more: dict[str, Any] = {}
        if changes.release is not None and changes.release != state.release:
            more = await self._approve(validation, compare, state, changes.release)
            if not changes.remove:  # a removed governor's networks move only if they are listed
                spent = await with_timeout(withdrawn_weights.ids_to_drop(session, state))
                changes = replace(changes, drop=(*changes.drop, *spent))
        work = charters.propose(
            session,
            me,
            state.charter_id,
            changes,
            why=why,
            lapse_ms=lapse_ms,
            mix_changes=mix_changes,
        )
        return await self._propagate(await with_timeout(work) | more)

    async def sign(
        self,
        proposal: str = "",
        charter: str = "",
        *,
        fingerprints: Sequence[str] = (),
        validation: Sequence[str] = (),
        compare: bool | Compared = True,
        compare_only: bool = False,
    ) -> Proposal:
        """Signs a proposal, given a prefix of its id or else the only open one. Returns it.

        If it proposes a release, the weights are downloaded and verified first. In a community,
        `fingerprints` must confirm the keys that it adds. The options are as for `propose`.

        Raises:
            UsageError: the proposal cannot be signed, or you are not a governor.
            WorseReleaseError: its release is clearly worse, or cannot be compared.
            ForgedError: the release's weights differ from what the proposal states.
        """
        if compare_only:
            state = await self._find_charter(charter)
            found = state.find(proposal) if proposal else state.only_open(wall_ms())
            if found.release is None or found.release == state.release or not compare:
                raise UsageError("--compare-only is for a proposed release, without --no-compare")
            state.check_governor(self.owner())
            return await self._compare_only(validation, compare, state, found.release)
        if validation:
            rows = [row for row in await self.proposals(charter) if "release" in row["changes"]]
            if not (compare and any(row["decision"].startswith(proposal) for row in rows)):
                raise UsageError("--validate is for signing a release, without --no-compare")
        charter_id, given = await self._charter_id(charter), as_list(fingerprints)
        review = partial(self._approve, validation, compare)
        work = charters.sign(self.session, self.owner(), charter_id, proposal, given, review)
        return await self._propagate(await with_timeout(work, WEIGHTS_TIMEOUT_S))

    async def object_to(self, proposal: str, why: str, charter: str = "") -> dict[str, Any]:
        """Objects to a proposal, or withdraws your signature, as `p2pnet object`. Returns it."""
        charter_id = await self._charter_id(charter)
        return await with_timeout(
            charters.oppose(self.session, self.owner(), charter_id, proposal, why)
        )

    async def _approve(
        self, validation: Sequence[str], compare: bool | Compared, state: Governed, release: Release
    ) -> dict[str, Any]:
        """Like `_review`, before any signature of a release. Raises WorseReleaseError."""
        from p2pnet.community.releases.release_verdict import check_not_worse

        reviewed = await self._review(validation, compare, state, release)
        if reviewed["comparison"] is not None:
            check_not_worse(reviewed["comparison"])
        return reviewed

    async def _compare_only(
        self, validation: Sequence[str], compare: bool | Compared, state: Governed, release: Release
    ) -> Proposal:
        if release == state.release:
            raise UsageError(f"{release.name} is the current release: see `p2pnet releases`")
        reviewed = await self._review(validation, compare, state, release)
        return cast("Proposal", {"name": release.name, "step": release.step, **reviewed})

    async def _propagate(self, proposal: dict[str, Any]) -> Proposal:
        """Returns a proposal, after writing it to the charter's networks if it is decided."""
        await with_timeout(data_proposals.describe(self.session, [proposal]))
        if proposal["stage"] == Stage.DECIDED and proposal.get("migrates"):
            moved = migration.after_decision(self.session, self.owner(), proposal["charter"])
            proposal["migrated"] = await with_timeout(moved, WEIGHTS_TIMEOUT_S)
        elif proposal["stage"] == Stage.DECIDED:
            work = governed_networks.apply_to_all(self.session, self.owner(), proposal["charter"])
            await with_timeout(work, WEIGHTS_TIMEOUT_S)
        return cast("Proposal", proposal)

    async def _network_ids(self, names: Sequence[str]) -> tuple[str, ...]:
        return tuple([(await self._find(name)).network_id for name in names])

    async def _listed_ids(self, state: Governed, names: Sequence[str]) -> tuple[str, ...]:
        """Returns the ids under which a charter may list these networks, even if they are gone."""
        listed, found = state.current.networks, list[str]()
        for name in names:
            found += (name,) if name in listed else (await self._find(name)).lineage
        return tuple(found)

    async def _dataset_ids(self, state: Governed, of: str, refs: Sequence[str]) -> tuple[str, ...]:
        """Returns the ids of datasets, stored permanently in the form that the network needs."""
        network = await self._trained(state, of) if refs else None
        if network is not None:
            return tuple([await network.register_data(ref) for ref in as_list(refs)])
        found = [await with_timeout(datasets.find(self.session, ref)) for ref in as_list(refs)]
        if None in found:
            raise NotFoundError(
                f"{as_list(refs)[found.index(None)]!r} is not a registered dataset: name the "
                "network to train on it with --of, or use `p2pnet data register`"
            )
        return tuple(dataset.dataset_id for dataset in found if dataset is not None)
