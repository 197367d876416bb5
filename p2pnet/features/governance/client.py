"""The methods of `AsyncClient` for charters, proposals and forks (docs/governance.md).

Every client loads this module, so what needs other features is imported only when it is called.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.client import datasets
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import Connected
from p2pnet.client.networks import NetworkInfo
from p2pnet.client.weights import copy_network
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.features.governance import (
    charters,
    communities,
    community_forks,
    community_proposals,
    data_proposals,
    governed_networks,
    migration,
    release_comparison,
    release_keys,
    release_pruning,
)
from p2pnet.features.governance.appointments import Appointments
from p2pnet.features.governance.charter_actions import Governed, Stage
from p2pnet.features.governance.community_logs import look_up_latest
from p2pnet.log.frozen import pin_of
from p2pnet.records.charter import LAPSE_MS, Changes, is_release, release_shown
from p2pnet.records.manifest import is_network_id, open_manifest
from p2pnet.records.release_numbers import NumberedRelease, number_in, number_of, select
from p2pnet.records.service import parse_public_key
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

WEIGHTS_TIMEOUT_S = 3600.0  # for calls that download or copy a model
MIGRATION_TIMEOUT_S = 12 * WEIGHTS_TIMEOUT_S

Uses = Mapping[str, str | Sequence[str]]
"""Who may `train`, `infer` and `export`, in the format of `access` in a spec."""
Compared = Callable[[dict[str, Any]], object]
"""Gets the `comparison` of a release before it is signed, and may raise to prevent that."""


class Governance(Connected):
    """Charters, proposals, releases and forks.

    Results are what the commands print with `--json`. An empty `charter` argument stands for the
    default charter: the one of `choose_charter`, or else that of the node's community.
    """

    _data_dir: Path  # stores the default charter

    async def create_community(
        self,
        name: str,
        *,
        by: str = "",
        check: str = "all",
        verifiers: int = 1,
        dnsaddr: Sequence[str] = (),
    ) -> dict[str, Any]:
        """Founds a community with you as governor and the local node as trusted. Returns `invite`.

        Args:
            by: your name, which volunteers see beside your key; by default the machine's name.
            check: which updates of untrusted members are verified: "all", or a sample ("auto").
            verifiers: how many other members must reproduce an update, 1 to 3.
            dnsaddr: as for `invite`.

        Raises:
            UsageError: the node already has a community, a service or networks.
        """
        work = communities.create(
            self.session, self.owner(), name, by=by, check=check, verifiers=verifiers,
            dnsaddr=_as_list(dnsaddr),
        )  # fmt: skip
        return await with_timeout(work)

    async def community(self) -> dict[str, Any]:
        """Describes the community of the local node or link, as `p2pnet community show`.

        Raises:
            UsageError: there is none.
            NotFoundError: its charter has not been found yet.
        """
        return await with_timeout(communities.describe(self.session))

    async def invite(self, *, dnsaddr: Sequence[str] = ()) -> dict[str, Any]:
        """Returns the community's current "link", as `p2pnet invite`; raises like `community`.

        Args:
            dnsaddr: DNS names for the link, under which you publish the returned "dns_records".
        """
        return await with_timeout(communities.invite(self.session, _as_list(dnsaddr)))

    async def new_charter(
        self,
        name: str,
        governors: Sequence[str],
        threshold: int,
        *,
        access: Uses | None = None,
        why: str = "",
    ) -> dict[str, Any]:
        """Creates a charter and makes it the default. Returns its first version, as a proposal.

        Args:
            governors: their public keys, including your own, `client.owner().peer_id`.
            threshold: how many governors must sign a decision.
            access: who may use the model, as in a spec; by default anyone.
        """
        founder, keys = self.owner(), [parse_public_key(key) for key in _as_list(governors)]
        if founder.public_key not in keys:
            raise UsageError(f"the founder must be a governor: add --governor {founder.peer_id}")
        changes = Changes(access=access)
        first = await with_timeout(
            charters.begin(self.session, founder, name, keys, threshold, why=why, changes=changes)
        )
        await self._choose(first["charter"])
        return first

    async def choose_charter(self, charter: str) -> None:
        """Makes a charter the default for all methods and commands that use this data directory.

        Raises:
            NotFoundError: no peer knows the charter.
        """
        await self._choose((await self._find_charter(charter)).charter_id)

    async def charter(self, charter: str = "") -> dict[str, Any]:
        """Returns the charter's current terms, as `p2pnet charter show`; raises NotFoundError."""
        return charters.charter_json(await self._find_charter(charter))

    async def charter_history(self, charter: str = "") -> list[dict[str, Any]]:
        """Lists all decisions, including those before a fork, as `p2pnet charter history`."""
        state = await self._find_charter(charter)
        return charters.history_json(await with_timeout(charters.versions_of(self.session, state)))

    async def release_key(self, charter: str = "") -> str:
        """Returns the public key that signs exported releases, as PEM; raises NotFoundError."""
        return release_keys.pem_of(await self._find_charter(charter))

    async def apply_charter(self, network: str, charter: str = "") -> dict[str, str | list[str]]:
        """Permanently hands control of your network's access to the governors. Returns access."""
        charter_id = await self._charter_id(charter)
        return await self._govern(await self._find(network), charter_id)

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
        of: str = "",
        name: str = "",
        allow: Sequence[str] = (),
        add_governors: Sequence[str] = (),
        remove_governors: Sequence[str] = (),
        add_trusted: Sequence[str] = (),
        remove_trusted: Sequence[str] = (),
        fingerprints: Sequence[str] = (),
        check: str | None = None,
        verifiers: int | None = None,
        threshold: int | None = None,
        access: Uses | None = None,
        train_on: Sequence[str] | None = None,
        add_data: Sequence[str] = (),
        remove_data: Sequence[str] = (),
        member_data_bytes: int | None = None,
        host: Sequence[str] = (),
        drop: Sequence[str] = (),
        release_key: str | Path = "",
        why: str = "",
        lapses_in_s: float = LAPSE_MS / 1000,
        validation: Sequence[str] = (),
        compare: bool | Compared = True,
    ) -> dict[str, Any]:
        """Proposes a change to the charter and signs it. Returns the proposal.

        Args:
            release: release the weights as committed after this step, or "latest" for the latest
                commit. A number such as "v2" rolls back to that release.
            of: the network that `release` and `train_on` refer to; by default as last time.
            name: the release's name; by default the network's name plus `-STEP`.
            allow: the peers that may orchestrate the release; by default as for the network.
            add_governors, remove_governors: public keys; in a community, also as for `add_trusted`.
            add_trusted, remove_trusted: a community's nodes, each by machine name, id, or an id's
                beginning or end. Once this is decided, `migrate` runs.
            fingerprints: confirm the added keys that are not given in full, with what `p2pnet
                charter fingerprint` prints on their machines.
            check, verifiers: as for `create_community`.
            threshold: how many governors must sign future decisions.
            access: who may use the model, as in a spec.
            train_on: the only data that the model may be trained on, named as for `p2pnet train
                --data`. An empty list allows any data.
            add_data, remove_data: instead, in a community: datasets that join or leave its
                training mix, by name or id. `NAME#weight=W` sets a weight; a file is registered.
            member_data_bytes: how much a member may store in datasets that are not in the mix.
            host, drop: networks that volunteers start or stop hosting.
            release_key: a PEM file with the public P-256 key that signs exported releases.
            lapses_in_s: how long the proposal stays open.
            validation: the held-out data on which `release` and the current release are compared,
                named as for `p2pnet evaluate --data`. In a community, by default that of its job.
            compare: False skips that; True logs a warning if `release` is worse.

        Raises:
            UsageError: the proposal is invalid or changes nothing, or you are not a governor.
        """
        if release is None and (name or allow or (of and not train_on)):
            raise UsageError("--of, --as and --allow describe a release: add --release STEP")
        if validation and (release is None or not compare):
            raise UsageError("--validate compares releases: add --release, and omit --no-compare")
        session, me, state = self.session, self.owner(), await self._find_charter(charter)
        state.check_governor(me)  # before anything is registered or submitted
        data_proposals.check_options(state, train_on, member_data_bytes)
        people = (add_trusted, remove_trusted, add_governors, remove_governors)
        appointed = community_proposals.appoint(
            session, me, state, Appointments(*map(_as_list, people)), _as_list(fingerprints)
        )
        changes = await with_timeout(appointed)
        changes = replace(
            changes,
            check=check,
            verifiers=verifiers,
            threshold=threshold,
            access=access,
            member_data_bytes=member_data_bytes,
            release_key=release_keys.read_public(Path(release_key)) if release_key else None,
            networks=(*changes.networks, *await self._network_ids(host)),
            drop=await self._listed_ids(state, drop),
            datasets=None if train_on is None else await self._dataset_ids(state, of, train_on),
            release=None
            if release is None
            else await self._release(state, of, release, name, allow),
        )
        lapse_ms = round(lapses_in_s * 1000)
        changes = await data_proposals.with_mix(
            session, me, state, changes, _as_list(add_data), _as_list(remove_data), lapse_ms
        )
        more: dict[str, Any] = {}
        if changes.release is not None and changes.release != state.release:
            more = await self._review(validation, compare, state, changes.release)
        work = charters.propose(session, me, state.charter_id, changes, why=why, lapse_ms=lapse_ms)
        return await self._propagate(await with_timeout(work) | more)

    async def sign(
        self,
        proposal: str = "",
        charter: str = "",
        *,
        fingerprints: Sequence[str] = (),
        validation: Sequence[str] = (),
        compare: bool | Compared = True,
    ) -> dict[str, Any]:
        """Signs a proposal, given a prefix of its id or else the only open one. Returns it.

        If it proposes a release, the weights are downloaded and verified first. In a community,
        `fingerprints` must confirm the keys that it adds. The options are as for `propose`.

        Raises:
            UsageError: the proposal cannot be signed, or you are not a governor.
            ForgedError: the release's weights differ from what the proposal states.
        """
        if validation:
            rows = [row for row in await self.proposals(charter) if "release" in row["changes"]]
            if not (compare and any(row["decision"].startswith(proposal) for row in rows)):
                raise UsageError("--validate is for signing a release, without --no-compare")
        charter_id, given = await self._charter_id(charter), _as_list(fingerprints)
        review = partial(self._review, validation, compare)
        work = charters.sign(self.session, self.owner(), charter_id, proposal, given, review)
        return await self._propagate(await with_timeout(work, 3 * WEIGHTS_TIMEOUT_S))

    async def releases(self, name: str = "") -> list[dict[str, Any]]:
        """Lists the releases of a community or a charter's id, oldest first, as `p2pnet releases`.

        Raises:
            NotFoundError: no online peer knows the charter, or all of its decisions.
        """
        from p2pnet.features.governance.release_list import list_releases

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

    async def prune(self, releases: Sequence[str] = (), charter: str = "") -> list[dict[str, Any]]:
        """Deletes superseded releases, such as "v1", or else undecided ones, as `p2pnet prune`.

        Raises:
            UsageError: one is current or proposed again, or another governor's. None is deleted.
        """
        charter_id = await self._charter_id(charter)
        work = release_pruning.prune(self.session, self.owner(), charter_id, _as_list(releases))
        return await with_timeout(work, WEIGHTS_TIMEOUT_S)

    async def migrate(self) -> list[dict[str, Any]]:
        """Continues the community's networks on its current trusted nodes; may be repeated.

        Returns what `p2pnet charter migrate` prints.

        Raises:
            UsageError: you are not a governor.
            RemoteError: something could not be moved yet. Everything else was.
        """
        community, _ = await with_timeout(communities.joined(self.session))
        (await self._find_charter(community.community_id)).check_governor(self.owner())
        return await with_timeout(
            migration.migrate(self.session, self.owner()), MIGRATION_TIMEOUT_S
        )

    async def object_to(self, proposal: str, why: str, charter: str = "") -> dict[str, Any]:
        """Publishes an objection, as `p2pnet object` does. Returns the updated proposal."""
        charter_id = await self._charter_id(charter)
        return await with_timeout(
            charters.oppose(self.session, self.owner(), charter_id, proposal, why)
        )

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
        from p2pnet.features.governance import releases
        from p2pnet.features.governance.release_files import check_export

        charter_id = (await self._find_charter(charter)).charter_id
        info = await self._find(f"{charter_id}@{step}" if step else charter_id)
        assert info.release is not None
        if path:
            await check_export(self.session, AsyncNetwork(self, info), Path(path))
        else:
            await with_timeout(releases.verify(self.session, info), WEIGHTS_TIMEOUT_S)
        return release_shown(info.release)

    async def fork(
        self, name: str, charter: str = "", *, of: str = "", step: int | None = None
    ) -> dict[str, Any]:
        """Copies a model under a new charter that you govern, and makes that charter the default.

        A community's fork is a new community, for which the local node leaves the original.

        Args:
            name: the name of the new network and charter. In a community the network keeps its own.
            of: the network to copy; by default the one from which the latest release was made.
            step: the step of the commit to continue from; by default the latest commit.
        """
        from p2pnet.features.governance import credits as credited

        session, me, original = (self.session, self.owner(), await self._find_charter(charter))
        joined = await with_timeout(session.community())
        if joined is not None and original.community is None:
            raise UsageError(
                f"the members of {joined.name} would not host a fork of another charter: fork it "
                "on a node outside the community, which has its own --data-dir"
            )
        trained = await self._main_network(original, of)
        if (community := original.community) is not None:
            forked = community_forks.fork(session, me, community, trained, name, step)
            return await with_timeout(forked, WEIGHTS_TIMEOUT_S)
        credits = await with_timeout(credited.credits(session, self._data_dir, trained))
        work = copy_network(session, me, trained, name, step)
        copy, at = await with_timeout(work, WEIGHTS_TIMEOUT_S)
        origin = charters.origin_of(original.charter_id, trained, at, credits)
        first = await with_timeout(charters.begin_fork(session, me, original, copy, origin))
        begun = first["charter"]
        await self._choose(begun)
        await self._govern(copy, begun)
        made = {"charter": begun, "network_id": copy.network_id, "name": name, "step": at}
        return made | {"forked_from": original.charter_id}

    async def _govern(self, network: NetworkInfo, charter: str) -> dict[str, str | list[str]]:
        """Does `apply_charter` for a network that is already looked up, and a charter id."""
        work = governed_networks.apply(self.session, self.owner(), network, charter)
        return dict(await with_timeout(work))

    async def _submission_access(self, charter: str) -> Uses:
        """Returns the access for a network that this user submits under a charter.

        Raises:
            UsageError: the charter's volunteers would not host what this user submits.
        """
        state = await self._find_charter(charter)
        last = state.current
        if self.owner().public_key not in last.owners:
            raise UsageError(
                f"the volunteers of {last.name} host only what its governors submit, and you are "
                "not one: ask a governor, or submit without --charter and have one run `p2pnet "
                "propose --host`"
            )
        return state.access

    async def _find(self, name: str) -> NetworkInfo:
        return await with_timeout(self.session.find(name))

    async def _charter_id(self, given: str) -> str:
        return await charters.default_id(self.session, self._data_dir, given)

    async def _choose(self, charter_id: str) -> None:
        charters.choose(self._data_dir, charter_id, (await self.session.info()).community)

    async def _find_charter(self, given: str) -> Governed:
        charter_id = await self._charter_id(given)
        return await with_timeout(charters.find_charter(self.session, charter_id))

    async def _propagate(self, proposal: dict[str, Any]) -> dict[str, Any]:
        """Returns a proposal, after writing it to the charter's networks if it is decided."""
        await with_timeout(data_proposals.describe(self.session, [proposal]))
        if proposal["stage"] == Stage.DECIDED and proposal.get("migrates"):
            moved = migration.after_decision(self.session, self.owner(), proposal["charter"])
            proposal["migrated"] = await with_timeout(moved, MIGRATION_TIMEOUT_S)
        elif proposal["stage"] == Stage.DECIDED:
            work = governed_networks.apply_to_all(self.session, self.owner(), proposal["charter"])
            await with_timeout(work, WEIGHTS_TIMEOUT_S)
        return proposal

    async def _select(self, charter_id: str, wanted: str) -> NumberedRelease:
        name = (await self._find_charter(charter_id)).current.name
        found = await with_timeout(charters.find_releases(self.session, charter_id))
        return select(found, name, wanted)

    async def _review(
        self, validation: Sequence[str], compare: bool | Compared, state: Governed, release: Release
    ) -> dict[str, Any]:
        """Compares a release that is about to be signed. Returns more keys for its proposal."""
        number = comparison = None
        with suppress(NotFoundError):
            earlier = await with_timeout(charters.find_releases(self.session, state.charter_id))
            number = number_of(earlier, release)
        if compare:
            work = release_comparison.compare(self, state, release, _as_list(validation))
            if (comparison := await with_timeout(work, 2 * WEIGHTS_TIMEOUT_S)) is not None:
                (release_comparison.warn_if_worse if compare is True else compare)(comparison)
        return {"release_number": number, "comparison": comparison}

    async def _network_ids(self, names: Sequence[str]) -> tuple[str, ...]:
        return tuple([(await self._find(name)).network_id for name in _as_list(names)])

    async def _listed_ids(self, state: Governed, names: Sequence[str]) -> tuple[str, ...]:
        """Returns the ids under which a charter may list these networks, even if they are gone."""
        listed, found = state.current.networks, list[str]()
        for name in _as_list(names):
            found += (name,) if name in listed else (await self._find(name)).lineage
        return tuple(found)

    async def _main_network(self, state: Governed, of: str) -> NetworkInfo:
        """Returns the named network, or else the one that the charter's last release came from."""
        if of or state.community is None:
            return await self._find(of or charters.governed_network(state))
        if state.release is None and (only := await self._trained(state, "")) is not None:
            return only.info
        network_id = charters.governed_network(state)
        latest = await with_timeout(look_up_latest(self.session, network_id))
        return latest or await self._find(network_id)

    async def _release(
        self, state: Governed, of: str, step: int | str, name: str, allow: Sequence[str]
    ) -> Release:
        from p2pnet.features.governance import releases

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
        elif isinstance(step, str) or step < 1:
            raise UsageError(f"a release is of a step from 1 on, 'latest' or 'v1', not {step!r}")
        work = releases.release(session, me, trained, step, access, name, _as_list(allow))
        release = await with_timeout(work, WEIGHTS_TIMEOUT_S)
        await self.apply_charter(release.network_id, state.charter_id)
        return release

    async def _decided_as(self, state: Governed, network: NetworkInfo) -> NumberedRelease | None:
        """The charter's release that a network is, if any."""
        signed = network.manifest
        if signed is None or pin_of(open_manifest(signed)) is None:
            return None
        found = await with_timeout(charters.find_releases(self.session, state.charter_id))
        return next((each for each in found if is_release(each.release, signed)), None)

    async def _rollback(self, state: Governed, earlier: NumberedRelease) -> Release:
        from p2pnet.features.governance import releases

        if earlier.is_current:
            raise UsageError(f"v{earlier.number} is the current release: see `p2pnet releases`")
        work = releases.check_kept(self.session, state.charter_id, earlier.number)
        await with_timeout(work, WEIGHTS_TIMEOUT_S)
        return earlier.release

    async def _dataset_ids(self, state: Governed, of: str, refs: Sequence[str]) -> tuple[str, ...]:
        """Returns the ids of datasets, stored permanently in the form that the network needs."""
        network = await self._trained(state, of) if refs else None
        if network is not None:
            return tuple([await network.register_data(ref) for ref in _as_list(refs)])
        found = [await with_timeout(datasets.find(self.session, ref)) for ref in _as_list(refs)]
        if None in found:
            raise NotFoundError(
                f"{_as_list(refs)[found.index(None)]!r} is not a registered dataset: name the "
                "network to train on it with --of, or use `p2pnet data register`"
            )
        return tuple(dataset.dataset_id for dataset in found if dataset is not None)

    async def _trained(self, state: Governed, of: str) -> AsyncNetwork | None:
        """Returns the named network, or else the charter's only trainable one, if any."""
        if of:
            return AsyncNetwork(self, await self._find(of))
        under = await with_timeout(governed_networks.under(self.session, state.charter_id))
        networks = [AsyncNetwork(self, info) for info in under]
        trainable = [network for network in networks if (await network.graph()).trainable]
        return trainable[0] if len(trainable) == 1 else None


def _as_list(given: Sequence[str]) -> Sequence[str]:
    """Treats a single string as one item, instead of a sequence of characters."""
    return (given,) if isinstance(given, str) else given
