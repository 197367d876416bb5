"""What the governance feature adds to `AsyncClient` (docs/governance.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.client.networks import NetworkInfo
from p2pnet.records.charter import LAPSE_MS

Uses = Mapping[str, str | Sequence[str]]
"""Who may `train`, `infer` and `export`, in the format of `access` in a spec."""
Compared = Callable[[dict[str, Any]], object]
"""Gets the `comparison` of a release before it is signed, and may raise to prevent that."""


class Governance(ABC):
    """Charters, proposals, releases and forks.

    Results are what the commands print with `--json`. An empty `charter` argument stands for the
    default charter: the one of `choose_charter`, or else that of the node's community.
    """

    @abstractmethod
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

    @abstractmethod
    async def community(self) -> dict[str, Any]:
        """Describes the community of the local node or link, as `p2pnet community show`.

        Raises:
            UsageError: there is none.
            NotFoundError: its charter has not been found yet.
        """

    @abstractmethod
    async def invite(self, *, dnsaddr: Sequence[str] = ()) -> dict[str, Any]:
        """Returns the community's current "link", as `p2pnet invite`; raises like `community`.

        Args:
            dnsaddr: DNS names for the link, under which you publish the returned "dns_records".
        """

    @abstractmethod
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

    @abstractmethod
    async def choose_charter(self, charter: str) -> None:
        """Makes a charter the default for all methods and commands that use this data directory.

        Raises:
            NotFoundError: no peer knows the charter.
        """

    @abstractmethod
    async def charter(self, charter: str = "") -> dict[str, Any]:
        """Returns the charter's current terms, as `p2pnet charter show`; raises NotFoundError."""

    @abstractmethod
    async def charter_history(self, charter: str = "") -> list[dict[str, Any]]:
        """Lists all decisions, including those before a fork, as `p2pnet charter history`."""

    @abstractmethod
    async def release_key(self, charter: str = "") -> str:
        """Returns the public key that signs exported releases, as PEM; raises NotFoundError."""

    @abstractmethod
    async def apply_charter(self, network: str, charter: str = "") -> dict[str, str | list[str]]:
        """Permanently hands control of your network's access to the governors. Returns access."""

    @abstractmethod
    async def proposals(self, charter: str = "", *, closed: bool = False) -> list[dict[str, Any]]:
        """Lists the open proposals; with `closed`, also those that can no longer be decided.

        If the default charter is a fork, this warns of proposals in the original charter that await
        your signature.
        """

    @abstractmethod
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

    @abstractmethod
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

    @abstractmethod
    async def releases(self, name: str = "") -> list[dict[str, Any]]:
        """Lists the releases of a community or a charter's id, oldest first, as `p2pnet releases`.

        Raises:
            NotFoundError: no online peer knows the charter, or all of its decisions.
        """

    @abstractmethod
    async def prune(self, releases: Sequence[str] = (), charter: str = "") -> list[dict[str, Any]]:
        """Deletes superseded releases, such as "v1", or else undecided ones, as `p2pnet prune`.

        Raises:
            UsageError: one is current or proposed again, or another governor's. None is deleted.
        """

    @abstractmethod
    async def migrate(self) -> list[dict[str, Any]]:
        """Continues the community's networks on its current trusted nodes; may be repeated.

        Returns what `p2pnet charter migrate` prints.

        Raises:
            UsageError: you are not a governor.
            RemoteError: something could not be moved yet. Everything else was.
        """

    @abstractmethod
    async def object_to(self, proposal: str, why: str, charter: str = "") -> dict[str, Any]:
        """Publishes an objection, as `p2pnet object` does. Returns the updated proposal."""

    @abstractmethod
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

    @abstractmethod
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

    @abstractmethod
    async def submission_access(self, charter: str) -> Uses:
        """Returns the access for a network that this user submits under a charter.

        Raises:
            UsageError: the charter's volunteers would not host what this user submits.
        """

    @abstractmethod
    async def govern(self, network: NetworkInfo, charter: str) -> dict[str, str | list[str]]:
        """Does `apply_charter` for a network that is already looked up, and a charter id."""
