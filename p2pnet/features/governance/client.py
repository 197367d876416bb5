"""The part of `AsyncClient` with which people govern a model (docs/governance.md)."""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets
from p2pnet.client.network import AsyncNetwork
from p2pnet.client.open_network import limited
from p2pnet.client.session import Session
from p2pnet.client.signed_lists import find_all
from p2pnet.errors import NotFoundError, UsageError
from p2pnet.features.governance import charters, governed_networks, release_keys, releases
from p2pnet.features.governance import credits as credited
from p2pnet.features.governance.charter_actions import Governed, Stage
from p2pnet.features.governance.release_files import check_export
from p2pnet.records.charter import LAPSE_MS, Changes, release_shown
from p2pnet.records.service import parse_public_key
from p2pnet.v1.records_pb2 import Release

logger = logging.getLogger(__name__)

WEIGHTS_TIMEOUT_S = 3600.0  # for calls that fetch or copy a model

Uses = Mapping[str, str | Sequence[str]]
"""Who may `train`, `infer` and `export`, as `access` in a spec."""


class CharterCalls(ABC):
    """Charters, proposals, releases and forks.

    Results are what the verbs print with `--json`. Where `charter` is not given, it is the chosen
    one: see `choose_charter`.
    """

    _data_dir: Path

    @property
    @abstractmethod
    def session(self) -> Session:
        """The connection."""

    @abstractmethod
    def owner(self) -> KeyPair:
        """This user's key, whose `peer_id` is what `p2pnet charter key` prints."""

    @abstractmethod
    async def network(self, name: str) -> AsyncNetwork:
        """Finds a network."""

    async def new_charter(
        self,
        name: str,
        governors: Sequence[str],
        threshold: int,
        *,
        access: Uses | None = None,
        why: str = "",
    ) -> dict[str, Any]:
        """Begins a charter, and chooses it; returns its first list as a proposal.

        Args:
            governors: their public keys, yours included: `client.owner().peer_id`.
            threshold: how many of them must sign.
            access: who may use the model, as in a spec; by default anyone may.
        """
        founder, keys = self.owner(), [parse_public_key(key) for key in _several(governors)]
        if founder.public_key not in keys:
            raise UsageError(f"you found it, so name yourself, too: --governor {founder.peer_id}")
        changes = Changes(access=access)
        first = await limited(
            charters.begin(self.session, founder, name, keys, threshold, why=why, changes=changes)
        )
        charters.choose(self._data_dir, first["charter"])
        return first

    async def choose_charter(self, charter: str) -> None:
        """From now on, calls and verbs with this data dir that name no charter mean this one.

        Raises:
            NotFoundError: nobody knows it.
        """
        charters.choose(self._data_dir, (await self._find_charter(charter)).charter_id)

    async def charter(self, charter: str = "") -> dict[str, Any]:
        """What holds, as `p2pnet charter show`; raises NotFoundError."""
        return charters.charter_json(await self._find_charter(charter))

    async def charter_history(self, charter: str = "") -> list[dict[str, Any]]:
        """All decisions, also those before a fork, as `p2pnet charter history`."""
        lists, seen = await limited(charters.find_charter(self.session, self._charter_id(charter)))
        last = charters.standing_list(seen)
        return charters.history_json(await limited(find_all(self.session, lists, last)))

    async def release_key(self, charter: str = "") -> str:
        """The public key that signs exported releases, as PEM; raises NotFoundError."""
        return release_keys.pem_of(await self._find_charter(charter))

    async def apply_charter(self, network: str, charter: str = "") -> dict[str, str | list[str]]:
        """Lets the governors decide who may use your network, for good; returns who may."""
        charter_id, info = self._charter_id(charter), (await self.network(network)).info
        work = governed_networks.apply(self.session, self.owner(), info, charter_id)
        return dict(await limited(work))

    async def proposals(self, charter: str = "", *, closed: bool = False) -> list[dict[str, Any]]:
        """What governors can sign; with `closed` also what can no longer be decided.

        If the chosen charter is a fork, it warns of proposals that wait for you in the original.
        """
        lists, seen = await limited(charters.find_charter(self.session, self._charter_id(charter)))
        left = None if charter else await limited(charters.left_by_fork(self.session, lists, seen))
        if left is not None and charters.awaits(left, self.owner()):
            logger.warning(
                "%s, which you have forked, has proposals for you to sign: `p2pnet proposals "
                "--charter %s`", left.standing[0].name, left.charter_id,
            )  # fmt: skip
        return charters.proposals_json(seen, whole=closed)

    async def propose(
        self,
        charter: str = "",
        *,
        release: int | None = None,
        of: str = "",
        name: str = "",
        allow: Sequence[str] = (),
        add_governors: Sequence[str] = (),
        remove_governors: Sequence[str] = (),
        threshold: int | None = None,
        access: Uses | None = None,
        train_on: Sequence[str] | None = None,
        host: Sequence[str] = (),
        drop: Sequence[str] = (),
        release_key: str | Path = "",
        why: str = "",
        lapses_in_s: float = LAPSE_MS / 1000,
    ) -> dict[str, Any]:
        """Proposes a change, and signs it; returns the proposal.

        Args:
            release: the step after which the weights are released.
            of: the network that `release` and `train_on` are about; by default as last time.
            name: of the release; by default the network's with `-STEP`.
            allow: the peers that may orchestrate the release; by default as for the network.
            add_governors, remove_governors: public keys.
            threshold: how many governors must sign from then on.
            access: who may use the model, as in a spec.
            train_on: the only data that it may be trained on, as `p2pnet train --data` names it;
                empty: any data.
            host, drop: networks that volunteers host, or no longer.
            release_key: a PEM file with the public P-256 key of who signs exported releases.

        Raises:
            UsageError: it is invalid or changes nothing, or you are no governor.
        """
        if release is None and (name or allow or (of and not train_on)):
            raise UsageError("--of, --as and --allow describe a release: add --release STEP")
        session, me, seen = self.session, self.owner(), await self._find_charter(charter)
        seen.check_governor(me)  # before anything is registered or submitted
        add = tuple(map(parse_public_key, _several(add_governors)))
        remove = tuple(map(parse_public_key, _several(remove_governors)))
        changes = Changes(
            add=add,
            remove=remove,
            threshold=threshold,
            access=access,
            release_key=release_keys.read_public(Path(release_key)) if release_key else None,
            networks=await self._network_ids(host),
            drop=await self._network_ids(drop),
            datasets=None if train_on is None else await self._dataset_ids(seen, of, train_on),
            release=None
            if release is None
            else await self._release(seen, of, release, name, allow),
        )
        lapse_ms = round(lapses_in_s * 1000)
        work = charters.propose(session, me, seen.charter_id, changes, why=why, lapse_ms=lapse_ms)
        return await self._passed_on(await limited(work))

    async def sign(self, proposal: str, charter: str = "") -> dict[str, Any]:
        """Signs a proposal, by the beginning of its id; returns it as it is then.

        The weights of a release are fetched and verified first.

        Raises:
            UsageError: it cannot be signed, or not by you.
            ForgedError: it releases other weights than it says.
        """
        work = charters.sign(self.session, self.owner(), self._charter_id(charter), proposal)
        return await self._passed_on(await limited(work, WEIGHTS_TIMEOUT_S))

    async def object_to(self, proposal: str, why: str, charter: str = "") -> dict[str, Any]:
        """Says why a proposal should not be signed, as `p2pnet object`; returns it."""
        charter_id = self._charter_id(charter)
        return await limited(charters.oppose(self.session, self.owner(), charter_id, proposal, why))

    async def verify_release(
        self, path: str | Path = "", charter: str = "", *, step: int | None = None
    ) -> dict[str, Any]:
        """Verifies weights against the model digest that governors signed; returns the release.

        Args:
            path: an exported .safetensors file or directory; by default the swarm's weights.
            step: of an earlier release.

        Raises:
            UsageError: `path` is something else.
            ForgedError: the swarm has other weights.
        """
        charter_id = (await self._find_charter(charter)).charter_id
        network = await self.network(f"{charter_id}@{step}" if step else charter_id)
        assert network.info.release is not None
        if path:
            await check_export(network, Path(path))
        else:
            await limited(releases.verify(self.session, network.info), WEIGHTS_TIMEOUT_S)
        return release_shown(network.info.release)

    async def fork(
        self, name: str, charter: str = "", *, of: str = "", step: int | None = None
    ) -> dict[str, Any]:
        """Copies a model under a new charter of your own, and chooses that.

        Args:
            name: of the new network and charter.
            of: the network; by default the one that was trained for the last release.
            step: of the commit to go on from; by default the last one.
        """
        session, me, left = self.session, self.owner(), await self._find_charter(charter)
        trained = (await self.network(of or charters.governed_network(left))).info
        credits = await limited(credited.credits(session, self._data_dir, trained))
        work = releases.copy_of(session, me, trained, name, step)
        copy, at = await limited(work, WEIGHTS_TIMEOUT_S)
        origin = charters.origin_of(left.charter_id, trained, at, credits)
        begun = (await limited(charters.begin_fork(session, me, left, copy, origin)))["charter"]
        charters.choose(self._data_dir, begun)
        await limited(governed_networks.apply(session, me, copy, begun))
        made = {"charter": begun, "network_id": copy.network_id, "name": name, "step": at}
        return made | {"forked_from": left.charter_id}

    def _charter_id(self, given: str) -> str:
        return charters.chosen_id(self._data_dir, given)

    async def _find_charter(self, given: str) -> Governed:
        return (await limited(charters.find_charter(self.session, self._charter_id(given))))[1]

    async def _passed_on(self, proposal: dict[str, Any]) -> dict[str, Any]:
        """Tells the charter's networks of a proposal if it is decided; returns it."""
        if proposal["stage"] == Stage.DECIDED:
            work = governed_networks.apply_to_all(self.session, self.owner(), proposal["charter"])
            await limited(work, WEIGHTS_TIMEOUT_S)
        return proposal

    async def _network_ids(self, names: Sequence[str]) -> tuple[str, ...]:
        return tuple([(await self.network(name)).info.network_id for name in _several(names)])

    async def _release(
        self, seen: Governed, of: str, step: int, name: str, allow: Sequence[str]
    ) -> Release:
        session, me, access = self.session, self.owner(), charters.access_terms(seen)
        trained = (await self.network(of or charters.governed_network(seen))).info
        work = releases.release(session, me, trained, step, access, name, _several(allow))
        release = await limited(work, WEIGHTS_TIMEOUT_S)
        await self.apply_charter(release.network_id, seen.charter_id)
        return release

    async def _dataset_ids(self, seen: Governed, of: str, refs: Sequence[str]) -> tuple[str, ...]:
        """The ids of datasets as the charter's network takes them, which peers keep for good."""
        network = await self._trained(seen, of) if refs else None
        if network is not None:
            return tuple([await network.register_data(ref) for ref in _several(refs)])
        found = [await limited(datasets.find(self.session, ref)) for ref in _several(refs)]
        if None in found:
            raise NotFoundError(
                f"{_several(refs)[found.index(None)]!r} is no registered dataset: name the network "
                "that is to be trained on it with --of, or use `p2pnet data register`"
            )
        return tuple(dataset.dataset_id for dataset in found if dataset is not None)

    async def _trained(self, seen: Governed, of: str) -> AsyncNetwork | None:
        """The network that is named, or else the only one under a charter that can be trained."""
        if of:
            return await self.network(of)
        under = await limited(governed_networks.under(self.session, seen.charter_id))
        networks = [AsyncNetwork(self, info) for info in under]
        trainable = [network for network in networks if (await network.graph()).trainable]
        return trainable[0] if len(trainable) == 1 else None


def _several(given: Sequence[str]) -> Sequence[str]:
    """A single string is one item, not its characters."""
    return (given,) if isinstance(given, str) else given
