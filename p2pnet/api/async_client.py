"""`AsyncClient`, the client for async programs. `Client` is its blocking version."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Collection, Mapping, Sequence
from contextlib import ExitStack, aclosing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self, TypedDict, Unpack

from p2pnet.api.async_network import AsyncNetwork
from p2pnet.api.community import Governance
from p2pnet.api.model_import import ModelImporter
from p2pnet.api.trio_portal import TrioPortal, also_for_trio, in_asyncio, stop_after
from p2pnet.api.watch import Change, Snapshot, watch
from p2pnet.base.asyncio_thread import AsyncioThread
from p2pnet.base.clock import wall_ms
from p2pnet.base.datadir import DataDir, default_data_dir
from p2pnet.base.keys import KeyPair
from p2pnet.base.waits import working
from p2pnet.client import datasets, submission, tickets
from p2pnet.client.auto_settings import OPEN, choose
from p2pnet.client.connection import check_trusted_online, with_timeout
from p2pnet.client.inference.chat_lookup import find_for_chat
from p2pnet.client.inference.prompt_choice import store_choice
from p2pnet.client.local_node import control_socket
from p2pnet.client.networks import NetworkRef, network_name
from p2pnet.client.session import Session
from p2pnet.community.dataset_withdrawal import drop, withdraw
from p2pnet.errors import LocalError, UsageError
from p2pnet.graph.colocation import is_same, regrouped
from p2pnet.graph.settings import DATA_LIMITS, OFF, check_id
from p2pnet.graph.swarm_defaults import spec_defaults
from p2pnet.hops.tensors import Array
from p2pnet.inspection.dataset_listing import list_rows, row_of
from p2pnet.inspection.describe import member_json
from p2pnet.net import identity
from p2pnet.platforms.paths import is_checkpoint
from p2pnet.records.dataset_sources import check_license
from p2pnet.records.manifest import Terms
from p2pnet.training import jobs as training_jobs
from p2pnet.training.data.community_data import mix_references
from p2pnet.training.data.dataset_contents import read_samples
from p2pnet.training.data.intake import Data, recognize, whole_dataset
from p2pnet.training.data.strangers import check_may_send

if TYPE_CHECKING:
    from torch import nn
    from torch.optim import Optimizer

    from p2pnet.graph.compiled import CompiledGraph

LIST_NETWORKS_S = 60.0
TICKETS_EVERY_S = 2.0
SUBMIT_LIMIT_S = 300.0  # several orchestrators may be tried


class ModelSettings(TypedDict, total=False):
    """Training settings for a `torch.nn.Module`, as keys of a spec (docs/swarm/torch_models.md).

    With `fuse`, which is the default, cheap operations share the host of the preceding layer.
    `blocks` instead names the submodules that each begin a group, as local learning needs.
    `target_shape` is that of one sample's target, if the loss does not imply it.
    """

    micro_batches: int
    lanes: int
    batch_max: int
    clip_norm: float
    decay: str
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
    blocks: Sequence[str]
    target_shape: Sequence[int]
    trainable: bool


@also_for_trio(without=("open", "close"))
class AsyncClient(Governance, ModelImporter):
    """A client of a swarm. It connects through the local node, or through `bootstrap` peers.

    Use it in `async with`. It then belongs to the running event loop, of asyncio or trio.

    Args:
        bootstrap: the link of a private swarm or a public community; a public swarm's multiaddrs
            or hivemind:MULTIADDR[#NAME]; or a file of these. If given, no local node is needed,
            because a temporary one runs in this process. A private community needs the local node.
        data_dir: the local node's data directory, which also holds the key `owner` that signs
            submissions. Defaults to $P2PNET_DATA_DIR, or else ~/.p2pnet.
        kad_protocol: with `bootstrap`, the protocol id of the swarm's DHT, if it is not the
            default. This is not read from the environment.
        allow_strangers: let machines that nobody has invited get the data that you train on or
            register. Without it, a public swarm refuses your own data, and a public community
            trains data outside its mix only on trusted nodes and invited machines.

    Raises:
        UsageError: on entry, if no local node is running and `bootstrap` is not given.
        UnreachableError: on entry, if `bootstrap` leads to no member that admits the client.
    """

    _thread: AsyncioThread | None = None  # runs the client of a trio program

    def __init__(
        self,
        bootstrap: str | Path | Sequence[str] = (),
        *,
        data_dir: str | Path | None = None,
        kad_protocol: str | None = None,
        allow_strangers: bool = False,
    ) -> None:
        self._sources = (
            (str(bootstrap),) if isinstance(bootstrap, (str, Path)) else tuple(bootstrap)
        )
        self._data_dir = Path(default_data_dir() if data_dir is None else data_dir).expanduser()
        self._kad_protocol = kad_protocol
        self._allows_strangers = allow_strangers
        self._stack = ExitStack()
        self._session: Session | None = None
        self._ticket_task: asyncio.Task[None] | None = None

    @property
    def session(self) -> Session:
        """The connection to the swarm. Raises LocalError if the client is not open."""
        if self._session is None:
            raise LocalError("this client is not open: use `async with AsyncClient(...)`")
        return self._session

    @property
    def runs(self) -> Path:
        """The directory that records unfinished training runs, so that they can be resumed."""
        return self._data_dir / "runs"

    async def open(self) -> None:
        """Connects to the swarm. `async with` calls this."""
        if not in_asyncio():
            return await self._open_for_trio()
        socket = control_socket(self._data_dir, self._sources, self._kad_protocol)
        path = await asyncio.to_thread(self._stack.enter_context, socket)
        shown = tickets.kept(self._data_dir, wall_ms())
        self._session = Session(path, self._keys(), tuple(shown))
        self._session.token_cache = self._data_dir / "tokens"
        self._session.downloads = self._data_dir / "downloads"
        self._session.reply_cache = self._data_dir / "replies"
        self._session.prompt_choices = self._data_dir / "prompts"
        self._session.allows_strangers = self._allows_strangers
        self._ticket_task = asyncio.create_task(self._reload_tickets(self._session, tuple(shown)))

    async def _open_for_trio(self) -> None:
        self._thread = AsyncioThread("p2pnet-client-grpc")
        self._thread.start()
        try:
            await TrioPortal(self._thread).run(self.open)
        except BaseException:
            await self.close()
            raise

    def _keys(self) -> list[KeyPair]:
        """The keys that identify this client to peers."""
        with suppress(LocalError, OSError):
            self.owner()  # creates that key
        return tickets.own_keys(self._data_dir)

    async def close(self) -> None:
        """Closes all connections. `async with` calls this."""
        if not in_asyncio():
            thread, self._thread = self._thread, None
            return await stop_after(thread, self.close) if thread else None
        session, self._session = self._session, None
        if self._ticket_task is not None:
            self._ticket_task.cancel()
        if session is not None:
            await session.close()
        try:
            closed = asyncio.get_running_loop().run_in_executor(None, self._stack.close)
        except RuntimeError:  # in an `atexit` handler, executors take no more work
            self._stack.close()
        else:
            await closed

    async def _reload_tickets(self, session: Session, shown: Sequence[bytes]) -> None:
        """Picks up tickets that the user installs later, since some programs run for weeks."""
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
        """Lists the members of the swarm, as `p2pnet members --json` prints them."""
        rows = await with_timeout(self.session.members())
        return [member_json(row) for row in rows]

    async def networks(self) -> list[dict[str, Any]]:
        """Lists the networks that members host, as `p2pnet networks --json` prints them."""
        rows = await with_timeout(self.session.networks(), LIST_NETWORKS_S)
        if not rows:
            await with_timeout(check_trusted_online(self.session))
        return rows

    async def watch(
        self, *networks: NetworkRef, for_s: float | None = None
    ) -> AsyncGenerator[Snapshot | Change, None]:
        """Follows the swarm's members, and the hosts of these networks' VNodes.

        Yields a `Snapshot`, and then a `MemberJoined`, `MemberLeft`, `MemberFailed` or `VNodeMoved`
        for each change to it. A move is seen within about a second, also after the orchestrator was
        replaced.

        Args:
            for_s: end after this many seconds; by default never.

        Raises:
            NotFoundError: there is no such network.
            UsageError: a network was cancelled, or the local node has stopped.
        """
        handles = [(await self.network(name))._network for name in networks]
        async with aclosing(watch(self.session, handles, for_s)) as events:
            async for event in events:
                yield event

    async def submit(
        self,
        model: str | Path | Mapping[str, Any] | nn.Module,
        *,
        name: str | None = None,
        loss: str | Mapping[str, Any] | Callable[..., Any] = "CrossEntropyLoss",
        optimizer: str | Mapping[str, Any] | Optimizer | None = None,
        example: tuple[Any, Any] | list[Any] | None = None,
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
        """Submits a network and waits until it is placed on hosts.

        Args:
            model: the path of a spec, a spec as a dict, or a `torch.nn.Module`, whose
                weights are uploaded too. The arguments from `loss` to `cut_every`, and `settings`,
                apply only to modules, except for `check`, which also replaces a spec's.
            name: defaults to the spec's name, or to the module's class name in lower case.
            loss: a type name, a mapping with `type` and torch's settings, or any function of the
                forward's result and the target.
            optimizer: a type name, such a mapping, or a torch optimizer; by default Adam with a
                learning rate of 0.001. A torch optimizer keeps its parameters, groups and state.
            example: a batch `(x, y)` as for `train`, which gives the shapes and dtypes of the
                inputs and the target. Its values stay on this machine.
            input_shape: without `example`, the shape of one sample, if the first layer does not
                imply it. For several inputs, a mapping by the forward's argument names.
            seed: the network's random seed, as in a spec.
            cut_every: the number of steps between snapshots, as in a spec.
            orchestrator: the peer id of the first orchestrator.
            allow: the peer ids that may orchestrate the network; empty for any peer.
            hosts_min: spread the network over at least this many hosts, even if that is slower.
            hosts_max: the maximum number of hosts at a time; 0 for no limit.
            claims_max: how many times the network may be placed in total; 0 for no limit.
            expires_in_s: after this time, hosts refuse to accept the network; 0 for never.
            access: who may use the network, as in a spec. It replaces the spec's own `access`. By
                default only you train it, and in a public swarm only you export it.
            keep: how many commits, including the latest, `revert` can return to; 0 for the spec's
                value.
            exist_ok: if the same network was submitted before, return it with its current weights.
            charter: the id of a charter whose governors control access, instead of `access`.

        In a community only governors submit. Its charter decides access, and how rounds are
        verified; its trusted nodes orchestrate. Arguments that contradict this are refused.

        Raises:
            SpecError: the network is invalid, or would train differently from the module. The
                message says where.
            UsageError: the name is taken, or the swarm is too small for the network.
        """
        from p2pnet.graph.spec import load_spec, with_access

        policy = await with_timeout(self.session.policy())
        policy.check_submitter(self.owner().peer_id)
        charter, preset = policy.preset_charter(charter), dict(policy.fixed_access)
        overrides = {"check": settings.pop("check")} if "check" in settings else {}
        if charter:
            if access:
                raise UsageError(
                    "a charter controls access: leave out --train, --infer and --export"
                )
            access = await Governance._submission_access(self, charter)
        states: dict[str, bytes] = {}
        if isinstance(model, (str, Path, Mapping)):
            if settings:
                raise UsageError(
                    f"{next(iter(settings))} is for torch models: set it in the spec instead"
                )
            spec: str | Path | Mapping[str, Any] = Path(model) if isinstance(model, str) else model
            graph = load_spec(spec, overrides=overrides)
        else:
            from p2pnet.from_torch.conversion import convert

            with working("converting the module, and checking the result against it"):
                spec, states = await asyncio.to_thread(
                    convert,
                    model,
                    name=name or type(model).__name__.lower(),
                    loss=loss,
                    optimizer=optimizer or "Adam",
                    overrides=overrides,
                    example=example,
                    input_shape=input_shape,
                    seed=seed,
                    cut_every=cut_every,
                    **settings,
                )
            graph = load_spec(spec, overrides=overrides)

        name = graph.name if name is None else name
        check_id("name", name)
        known = await with_timeout(self.session.look_up(name)) if exist_ok else None
        theirs = None if known is None else await AsyncNetwork(self, known).graph()

        def compile_with(chosen: Mapping[str, int]) -> CompiledGraph:
            given = {**chosen, **spec_defaults(policy, theirs)}
            made = load_spec(spec, given, overrides)
            made = with_access(made, access or {})
            made = replace(made, name=name, keep=keep or made.keep)
            made.check()
            policy.check_access(made.access.shown())
            if made.rounds and (overrides or made.round_check != OFF):
                policy.check_round_check(made.round_check)
            return regrouped(made)

        if known is not None and theirs is not None:
            network, existing = AsyncNetwork(self, known), with_access(theirs, preset)
            ours = compile_with({key: getattr(existing, key) for key in OPEN})
            # Earlier versions did not record these.
            limits: dict[str, Any] = {key: getattr(existing, key) for key in DATA_LIMITS}
            if not is_same(existing, replace(ours, **limits)):
                raise UsageError(f"another network is named {name!r}: use another name")
        else:
            graph, _ = await with_timeout(choose(self.session, compile_with), SUBMIT_LIMIT_S)
            terms = Terms(tuple(allow), hosts_max, claims_max, expires_in_s, hosts_min)
            submitting = submission.submit(
                self.session, graph, self.owner(), states, orchestrator, terms
            )
            network = AsyncNetwork(self, await with_timeout(submitting, SUBMIT_LIMIT_S))
        if charter:
            await Governance._govern(self, network.info, charter)
        return network

    async def register_data(
        self,
        name: str,
        data: Data,
        model: NetworkRef = "",
        *,
        license: str = "",
        columns: str | Sequence[str] = (),
        label: str = "",
        task: bool | None = None,
    ) -> dict[str, Any]:
        """Stores a dataset on peers under a name. Returns it as `p2pnet data show --json` does.

        Args:
            data: samples and targets as arrays or tensors, a Dataset or DataLoader of torch, or a
                name as for `p2pnet train --data`.
            model: a language model's network. The data is stored as its tokens, for all networks
                with the same vocabulary.
            license: the identifier of the data's licence, such as "cc-by-4.0", for model cards.
            columns, label: those of a table, as for `p2pnet train`. Peers get no others.
            task: as for `fine_tune`.

        Raises:
            UsageError: the name is taken, or the data is invalid or over a community's limit.
            UnreachableError: no peer could store the data.
        """
        check_license(license)
        owner = self.owner()
        graph = await (await self.network(model)).graph() if model else None
        given = await recognize(data, columns=columns, label=label, task=task)
        await check_may_send(self.session, given)
        source = await whole_dataset(given, "register_data")
        dataset = await source.register(self.session, owner, name, graph, license)
        return await row_of(self.session, dataset, await datasets.holders_of(self.session, dataset))

    async def preview_data(
        self,
        model: NetworkRef,
        ref: str,
        *,
        max_length: int | None = None,
        samples: int = 3,
        lines: Sequence[int] = (),
        reward: str | Sequence[str] | None = None,
        objective: str | None = None,
    ) -> dict[str, Any]:
        """Returns what a language model reads and learns, as `p2pnet data preview --json` does.

        Args:
            model: a network, a checkpoint's path, or `owner/name` on the Hugging Face hub.
            ref: a name as for `p2pnet train --data`.
            max_length: the most tokens in a sample; by default the model's.
            samples, lines: show the first samples, or those of the records in these lines.
            reward: as for `train`: show prompts, and the answers as this reward parses them.
            objective: as for `train`; by default `dpo` for rows that are only preference pairs.
        """
        from p2pnet.training.data.preview import preview

        model = network_name(model)
        options = (max_length, samples, lines, reward, objective)
        if is_checkpoint(model):
            return await preview(self.session, model, ref, *options)
        network = await self.network(model)
        graph, remembered = await network.graph(), await network._data.names()
        return await preview(self.session, graph, ref, *options, remembered)

    async def datasets(self, *, internal: bool = False) -> list[dict[str, Any]]:
        """Lists people's datasets, as `p2pnet data list --json`; with `internal`, as `--all`."""
        rows = await with_timeout(list_rows(self.session, internal=internal), LIST_NETWORKS_S)
        return sorted(rows, key=lambda row: (row["name"], row["dataset_id"]))

    async def dataset(self, name: str) -> dict[str, Any]:
        """Returns one row of `datasets`, by name or id; raises NotFoundError."""
        found = await with_timeout(datasets.existing(self.session, name))
        return await with_timeout(row_of(self.session, *found))

    async def read_data(self, ref: str) -> dict[str, Any]:
        """Returns samples of a stored dataset as text, as `p2pnet data read --json` does.

        `ref` is a name or id, optionally with `[START:STOP]`; by default the first 10 are read.
        """
        return await read_samples(self.session, ref)

    async def training_mix(self) -> list[str]:
        """Returns the community's training mix, as data for `train`. Raises UsageError if none."""
        return await with_timeout(mix_references(self.session))

    async def samples(self, data: Data) -> tuple[Array, Array]:
        """Returns samples and targets as numpy arrays. `data` is as for `register_data`."""
        source = await whole_dataset(await recognize(data), "samples", is_stored=False)
        return await source.samples(self.session)

    async def drop_data(self, name: str) -> dict[str, Any]:
        """Deletes a dataset that you registered, by name or id, and the copies that jobs made.

        Returns what `p2pnet data drop --json` prints. For data that a community has accepted, this
        is `withdraw_data`.
        """
        return await drop(self.session, self.owner(), self._data_dir, name)

    async def withdraw_data(
        self, name: str = "", *, examples: Collection[int] | None = None, author: str = ""
    ) -> dict[str, Any]:
        """Takes your data back from a community, for good. It needs no vote.

        Returns what `p2pnet data withdraw --json` prints.

        Args:
            name: a dataset's name or id; by default all of your datasets.
            examples: only these of its examples, numbered as by `read_data`.
            author: for a governor: the name or id of the member whose data it is.

        Raises:
            NotFoundError: there is no such dataset or author.
            UsageError: you may not withdraw it, or it has no such examples.
            UnreachableError: no trusted node answers.
        """
        return await withdraw(self.session, self.owner(), self._data_dir, name, examples, author)

    async def jobs(self) -> list[dict[str, Any]]:
        """Lists each network's latest training job, as `p2pnet jobs --json` prints them."""
        return await with_timeout(training_jobs.all_jobs(self.session), LIST_NETWORKS_S)

    async def network(self, name: NetworkRef) -> AsyncNetwork:
        """Finds a network by name, by id, or by the id of the charter that released it.

        Raises:
            NotFoundError: there is no such network.
        """
        if not isinstance(name, str):
            return AsyncNetwork(self, name.info)
        return AsyncNetwork(self, await with_timeout(self.session.find(name)))

    async def chat_model(self, name: str, *, local: bool | None = None) -> AsyncNetwork:
        """Like `network`, but chooses the model as `p2pnet chat` does.

        A member's own machine then also runs an imported model until the first release. And the
        community's name means the model that it holds, until it has verified a newer release.
        `who_answers` says so.

        Args:
            local: True: prompts must never leave this machine. False: a community's hosts answer
                when it cannot. In a community, either is stored for all your later chats and
                programs. To restrict only one network, use `AsyncNetwork.local`.
        """
        await store_choice(self.session, local)
        network = AsyncNetwork(self, await find_for_chat(self.session, name, local=bool(local)))
        return network.local() if local else network

    def owner(self) -> KeyPair:
        """Returns your key, which signs submissions and cancellations. Created on first use."""
        data = DataDir(self._data_dir)
        data.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        return identity.load_or_create(data.path / "owner")
