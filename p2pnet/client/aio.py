"""`AsyncClient`, for async programs; it re-exports `AsyncNetwork`.

`Client` and `Network` (`p2pnet.client.api`) have the same methods for programs without async, with
the same arguments and results.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack

from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import DataDir, default_data_dir
from p2pnet.base.keys import KeyPair
from p2pnet.client import datasets as kept_datasets
from p2pnet.client import names, submission, tickets
from p2pnet.client.auto_settings import OPEN, choose
from p2pnet.client.connection import limited
from p2pnet.client.delegation import delegate
from p2pnet.client.extensions.governance import Governance
from p2pnet.client.extensions.model_import import ModelImporter
from p2pnet.client.from_torch.torch_settings import described_loss, described_optimizer
from p2pnet.client.inspection.describe import member_json
from p2pnet.client.local_node import control_socket
from p2pnet.client.network import AsyncNetwork
from p2pnet.client.network_handle import Connected
from p2pnet.client.session import Session
from p2pnet.client.training import jobs as training_jobs
from p2pnet.client.training.data_sources import Data, opened
from p2pnet.errors import LocalError, UsageError
from p2pnet.hops.tensors import Array
from p2pnet.net import identity
from p2pnet.records.manifest import Terms
from p2pnet.wiring import Slot

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from p2pnet.graph.compiled import CompiledGraph

__all__ = ["AsyncClient", "AsyncNetwork"]

LIST_TIMEOUT_S = 60.0
TICKETS_EVERY_S = 2.0
SUBMIT_TIMEOUT_S = 300.0  # several orchestrators may be tried

_GOVERNANCE = Slot[Callable[[Connected, Path], Governance]]("client extension")
_IMPORTER = Slot[Callable[[Connected], ModelImporter]]("client extension")


class ModelSettings(TypedDict, total=False):
    """Settings for training a `torch.nn.Module`: keys of a spec (docs/models.md).

    With `fuse`, as by default, cheap operations share the host of the layer before them.
    """

    micro_batches: int
    lanes: int
    batch_max: int
    clip_norm: float
    staleness: int
    replicas: int | str
    codec: str
    experts: str
    exchange: str
    check: str
    trust: Sequence[str]
    learning: str
    head: str
    fuse: bool
    trainable: bool


class SubmitOptions(ModelSettings, total=False):
    """The keyword arguments of `AsyncClient.submit`."""

    name: str | None
    loss: str | Mapping[str, Any] | nn.Module
    optimizer: str | Mapping[str, Any] | Optimizer | None
    input_shape: Sequence[int] | Mapping[str, Sequence[int]] | None
    seed: int
    cut_every: int | None
    orchestrator: str
    allow: Sequence[str]
    hosts_min: int
    hosts_max: int
    claims_max: int
    expires_in_s: float
    access: Mapping[str, str | Sequence[str]]
    keep: int
    exist_ok: bool
    charter: str


class AsyncClient:
    """A client of a swarm, through the local node or with `bootstrap`.

    Use it in an `async with`; it then belongs to the running event loop.

    Args:
        bootstrap: a file of multiaddrs, multiaddrs, or hivemind:MULTIADDR[#NAME]. With it, no local
            node is needed: a temporary one runs in this process.
        data_dir: of the local node; it also has the key `owner` that networks are submitted with.
            By default $P2PNET_DATA_DIR, else ~/.p2pnet.
        kad_protocol: with `bootstrap`, the protocol id of the swarm's DHT if it is not the default.
            It is not read from the environment.

    Raises:
        UsageError: on entering it, if no node runs here and no bootstrap is given.
    """

    def __init__(
        self,
        bootstrap: str | Path | Sequence[str] = (),
        *,
        data_dir: str | Path | None = None,
        kad_protocol: str | None = None,
    ) -> None:
        self._sources = (
            (str(bootstrap),) if isinstance(bootstrap, (str, Path)) else tuple(bootstrap)
        )
        self._data_dir = Path(data_dir) if data_dir is not None else default_data_dir()
        self._kad_protocol = kad_protocol
        self._stack = ExitStack()
        self._session: Session | None = None
        self._following: asyncio.Task[None] | None = None

    @property
    def session(self) -> Session:
        """The connection; raises LocalError if the client is not open."""
        if self._session is None:
            raise LocalError("this client is not open: use `async with AsyncClient(...)`")
        return self._session

    @property
    def runs(self) -> Path:
        """Where notes of runs are kept until these are done."""
        return self._data_dir / "runs"

    async def open(self) -> None:
        """Connects; `async with` does it."""
        socket = control_socket(self._data_dir, self._sources, self._kad_protocol)
        path = await asyncio.to_thread(self._stack.enter_context, socket)
        shown = tickets.kept(self._data_dir, wall_ms())
        self._session = Session(path, self._keys(), tuple(shown))
        self._following = asyncio.create_task(self._show_tickets(self._session, tuple(shown)))

    async def close(self) -> None:
        """Closes all connections; `async with` does it."""
        session, self._session = self._session, None
        if self._following is not None:
            self._following.cancel()
        if session is not None:
            await session.close()
        await asyncio.to_thread(self._stack.close)

    async def _show_tickets(self, session: Session, shown: Sequence[bytes]) -> None:
        """Shows those that the user gets later: some programs run for weeks."""
        while True:
            await asyncio.sleep(TICKETS_EVERY_S)
            if (now := tuple(tickets.kept(self._data_dir, wall_ms()))) != shown:
                shown = now
                session.show(shown)

    async def __aenter__(self) -> Self:
        await self.open()
        return self

    async def __aexit__(self, *error: object) -> None:
        await self.close()

    async def members(self) -> list[dict[str, Any]]:
        """The members of the swarm, as the dicts that `p2pnet members --json` prints."""
        rows = await limited(self.session.members())
        return [member_json(row) for row in rows]

    async def networks(self) -> list[dict[str, Any]]:
        """The networks that members host, as the dicts that `p2pnet networks --json` prints."""
        return await limited(self.session.networks(), LIST_TIMEOUT_S)

    async def submit(
        self,
        model: str | Path | Mapping[str, Any] | nn.Module,
        *,
        name: str | None = None,
        loss: str | Mapping[str, Any] | nn.Module = "CrossEntropyLoss",
        optimizer: str | Mapping[str, Any] | Optimizer | None = None,
        input_shape: Sequence[int] | Mapping[str, Sequence[int]] | None = None,
        seed: int = 0,
        cut_every: int | None = None,
        orchestrator: str = "",
        allow: Sequence[str] = (),
        hosts_min: int = 0,
        hosts_max: int = 0,
        claims_max: int = 0,
        expires_in_s: float = 0.0,
        access: Mapping[str, str | Sequence[str]] | None = None,
        keep: int = 0,
        exist_ok: bool = False,
        charter: str = "",
        **settings: Unpack[ModelSettings],
    ) -> AsyncNetwork:
        """Submits a network and waits until it is placed.

        Args:
            model: the path of a spec, a spec as a dict, or a `torch.nn.Module` that can be traced;
                its weights are sent too. The arguments from `loss` to `cut_every`, and `settings`,
                apply only to modules.
            name: by default the spec's, or the module's class in lower case.
            loss: a type, a mapping with its `type` and torch's settings, or a loss of torch's.
            optimizer: likewise; by default Adam with a learning rate of 0.001.
            input_shape: of one sample, if the first layer does not imply it. For several inputs,
                one per argument name of the forward.
            orchestrator: the peer id of the first orchestrator.
            allow: the peer ids of all allowed orchestrators; empty: any peer.
            hosts_min: spread it over so many hosts at least, though it may be slower.
            hosts_max: the largest number of hosts at a time; 0: no limit.
            claims_max: how often it may be placed in total; 0: no limit.
            expires_in_s: after this time hosts refuse to take it; 0: never.
            access: who may use it, as in a spec, whose own `access` it replaces.
            keep: to how many commits `revert` can return, the last one included, as in a spec; 0:
                as there.
            exist_ok: if this network was submitted before, it is returned as it is now, with what
                it has learned.
            charter: the id of one whose governors say who may use it, instead of `access`.

        Raises:
            SpecError: the network is invalid; says where.
            UsageError: its name is taken, or the swarm is too small for it.
        """
        from p2pnet.graph.colocation import is_same, regrouped
        from p2pnet.graph.draft import check_id
        from p2pnet.graph.spec import load_spec, with_access

        if charter:
            if access:
                raise UsageError(
                    "a charter says who may use it: leave out --train, --infer and --export"
                )
            access = await self._governance.submission_access(charter)
        states: dict[str, bytes] = {}
        if isinstance(model, (str, Path, Mapping)):
            if settings:
                raise UsageError(
                    f"{next(iter(settings))} is for torch models: set it in the spec instead"
                )
            spec: str | Path | Mapping[str, Any] = Path(model) if isinstance(model, str) else model
            graph = load_spec(spec)
        else:
            from p2pnet.client.from_torch import models

            spec = models.spec_of(
                model,
                name=name or type(model).__name__.lower(),
                loss=described_loss(loss),
                optimizer=described_optimizer(optimizer or "Adam"),
                input_shape=input_shape,
                seed=seed,
                cut_every=cut_every,
                **settings,
            )
            graph = load_spec(spec)
            states = models.states_of(model, graph)

        name = graph.name if name is None else name
        check_id("name", name)

        def finished(chosen: Mapping[str, int]) -> CompiledGraph:
            made = with_access(load_spec(spec, chosen), access or {})
            made = replace(made, name=name, keep=keep or made.keep)
            made.check()
            return regrouped(made)

        if exist_ok and (known := await limited(self.session.look_up(name))) is not None:
            network = AsyncNetwork(self, known)
            there = await network.graph()
            if not is_same(there, finished({key: getattr(there, key) for key in OPEN})):
                raise UsageError(f"another network is named {name!r}: use another name")
        else:
            graph, _ = await limited(choose(self.session, finished), SUBMIT_TIMEOUT_S)
            terms = Terms(tuple(allow), hosts_max, claims_max, expires_in_s, hosts_min)
            submitting = submission.submit(
                self.session, graph, self.owner(), states, orchestrator, terms
            )
            network = AsyncNetwork(self, await limited(submitting, SUBMIT_TIMEOUT_S))
        if charter:
            await self._governance.govern(network.info, charter)
        return network

    import_model = delegate("_importer", ModelImporter.import_model)

    async def register_data(self, name: str, data: Data) -> dict[str, Any]:
        """Has peers keep training data under a name; returns it as `p2pnet data show --json`.

        Args:
            data: samples and targets, arrays or tensors; or as `p2pnet train --data` names them.

        Raises:
            UsageError: the name is taken, or the data is invalid.
            UnreachableError: no peer keeps it.
        """
        owner = self.owner()
        dataset = await (await opened(data)).register(self.session, owner, name)
        return kept_datasets.dataset_json(
            dataset, await kept_datasets.keepers(self.session, dataset)
        )

    async def datasets(self) -> list[dict[str, Any]]:
        """The datasets that members keep, as the dicts that `p2pnet data list --json` prints."""
        found = await limited(kept_datasets.kept(self.session), LIST_TIMEOUT_S)
        data = [it for it in found.values() if not names.is_of_network(it[0])]
        rows = [kept_datasets.dataset_json(*it) for it in data]
        return sorted(rows, key=lambda row: (row["name"], row["dataset_id"]))

    async def dataset(self, name: str) -> dict[str, Any]:
        """One of them, by name or id; raises NotFoundError."""
        return kept_datasets.dataset_json(
            *await limited(kept_datasets.existing(self.session, name))
        )

    async def samples(self, data: Data) -> tuple[Array, Array]:
        """Samples and targets as numpy arrays; `data` as for `register_data`."""
        return await (await opened(data)).samples(self.session)

    async def drop_data(self, name: str) -> None:
        """Has peers delete a dataset that you registered, by name or id."""
        await limited(kept_datasets.drop(self.session, self.owner(), name))

    async def jobs(self) -> list[dict[str, Any]]:
        """The last training job of each network, as `p2pnet jobs --json` prints them."""
        return await limited(training_jobs.all_jobs(self.session), LIST_TIMEOUT_S)

    async def network(self, name: str) -> AsyncNetwork:
        """Finds a submitted network by name or id; raises NotFoundError."""
        return AsyncNetwork(self, await limited(self.session.find(name)))

    new_charter = delegate("_governance", Governance.new_charter)
    choose_charter = delegate("_governance", Governance.choose_charter)
    charter = delegate("_governance", Governance.charter)
    charter_history = delegate("_governance", Governance.charter_history)
    release_key = delegate("_governance", Governance.release_key)
    apply_charter = delegate("_governance", Governance.apply_charter)
    proposals = delegate("_governance", Governance.proposals)
    propose = delegate("_governance", Governance.propose)
    sign = delegate("_governance", Governance.sign)
    object_to = delegate("_governance", Governance.object_to)
    verify_release = delegate("_governance", Governance.verify_release)
    fork = delegate("_governance", Governance.fork)

    @property
    def _governance(self) -> Governance:
        return _GOVERNANCE["governance"](self, self._data_dir)

    @property
    def _importer(self) -> ModelImporter:
        return _IMPORTER["model importer"](self)

    def _keys(self) -> list[KeyPair]:
        """The keys of this user and of the local node, as far as they can be read."""
        keys = []
        with suppress(LocalError, OSError):
            keys.append(self.owner())
        with suppress(LocalError, OSError):
            keys.append(identity.load(self._data_dir / "identity"))
        return keys

    def owner(self) -> KeyPair:
        """The key for submitting and cancelling networks; it is created at first use."""
        data = DataDir(self._data_dir)
        data.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        return identity.load_or_create(data.path / "owner")
