"""The base of `AsyncNetwork`. Subclasses add training, inference and the rest."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

from p2pnet.base.clock import wall_ms
from p2pnet.base.keys import is_peer_id
from p2pnet.client import datasets, names, ownership, tickets
from p2pnet.client.connection import with_timeout
from p2pnet.client.log_reading import history_of, rate_of
from p2pnet.client.network_handle import Connected, NetworkHandle
from p2pnet.client.networks import NetworkInfo, check_owner
from p2pnet.community.releases import release_pruning
from p2pnet.data.learned_tables import all_labels
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import UsageError
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.inspection.network_json import where_json
from p2pnet.log.tickets import new_ticket
from p2pnet.records.access import TICKET_MS_MAX
from p2pnet.training import commits
from p2pnet.training.data.intake import Data, recognize, whole_dataset
from p2pnet.training.data.network_data import NetworkData
from p2pnet.training.data.strangers import check_may_send
from p2pnet.training.epochs import all_samples
from p2pnet.training.feeder.step_queue import QueuedBatch, StepQueue
from p2pnet.v1 import orchestrator_pb2


class NetworkBase:
    """One network's status and data, the steps queued for it, and what its owner can do."""

    def __init__(self, client: Connected, info: NetworkInfo) -> None:
        self._client, self._network = client, NetworkHandle(client, info)
        self._data, self._steps = NetworkData(self._network), StepQueue(self._network)
        self._may_send_batches = False

    @property
    def info(self) -> NetworkInfo:
        """The network's record in the DHT."""
        return self._network.info

    @info.setter
    def info(self, info: NetworkInfo) -> None:
        self._network.info = info

    @property
    def name(self) -> str:
        """The name that the network was submitted with."""
        return self.info.name

    async def status(self) -> orchestrator_pb2.StatusReply:
        """Returns the network's status, as its orchestrator reports it."""
        return await self._network.status()

    async def graph(self) -> CompiledGraph:
        """Returns the network's compiled graph."""
        return await self._network.graph()

    async def locate(self, vnode: str | None = None) -> list[dict[str, Any]]:
        """Lists the hosts of all VNodes, or of one, as `p2pnet whereis --json` prints them.

        VNodes without a DHT record are omitted: they have just moved, or have no host.
        """
        vnodes = () if vnode is None else (vnode,)
        rows = await with_timeout(self._client.session.where_is(self.info, vnodes))
        return [where_json(row) for row in rows]

    # Data

    async def inputs(self, data: Data, name: str = "") -> Array:
        """Returns only the samples, for the input `name` if there are several. See `samples`."""
        source = await whole_dataset(await recognize(data), "inputs", is_stored=False)
        return await self._data.inputs(source, name)

    async def classes(self) -> tuple[str, ...]:
        """Returns the network's class names, in the order of its outputs.

        They are the labels of the first data that it was trained on, or () if those were numbers.
        """
        return all_labels(await self._data.names())

    async def samples(
        self, data: Data, *, held_out: bool = False, lazy: bool = False
    ) -> tuple[Any, Array]:
        """Returns samples and targets as this network takes them. `data` is as for `begin_job`.

        Text labels become indices into the network's `classes`, and a table's columns are put in
        the order of the first table that the network was trained on. Several inputs are returned
        as a dict by name. A language model's whole samples are padded to the longest.

        Args:
            held_out: the data is for validation or testing, so it does not define the network's
                class and column names.
            lazy: leave whole samples on disk, and return views whose rows are read by indexing.

        Raises:
            UsageError: the data does not fit the network, or a label is not one of its classes.
        """
        source = await recognize(data, self._data, held_out=held_out)
        x, y = await all_samples(self._data, source, held_out=held_out)
        if lazy or samples_of(x, y) is None:
            return x, y
        return await asyncio.to_thread(lambda: (x[:], y[:]))

    async def register_data(self, data: Data) -> str:
        """Stores data on peers permanently, in the form that this network's jobs read.

        Returns the dataset's id. A registered dataset keeps its id, unless the network needs it
        converted, for example to tokens.

        Raises:
            UsageError: the data does not fit the network.
        """
        session, owner = self._client.session, self._client.owner()
        source = await whole_dataset(await recognize(data, self._data), "register_data", self._data)
        await check_may_send(session, source)
        dataset_id, _ = await self._data.upload(source)
        dataset, holders = await with_timeout(datasets.existing(session, dataset_id))
        if not dataset.about.expires_at_ms:
            return dataset_id
        name = f"{self.name[:50]}-{dataset_id[:8]}"
        return (await datasets.register_copy(session, owner, name, dataset, holders)).dataset_id

    # Training

    async def give(self, x: Any, y: Any) -> QueuedBatch:
        """Queues a batch. Waits for space in the queue, but not until the step is decided."""
        if not self._may_send_batches:  # asking the node for each batch would slow every step
            await check_may_send(self._client.session, (x, y))
            self._may_send_batches = True
        return await self._steps.give(x, y)

    async def finish(self) -> int:
        """Commits the trained steps and returns the last. Reading weights does this by default."""
        return await self._steps.finish()

    async def abandon(self) -> None:
        """Ends the training run without waiting. Decided steps are still committed."""
        await self._steps.abandon()

    @property
    def recoveries(self) -> list[str]:
        """The reason for each recovery that happened while this object trained the network."""
        return self._steps.recoveries

    @property
    def uncommitted_step(self) -> int:
        """The latest step of `backward` that is not committed yet, or 0.

        To see its effect, pass it as `after_step` when you request outputs.
        """
        return self._steps.uncommitted_step

    async def learning_rate(self) -> float:
        """Returns the learning rate that a run last set, or the spec's. A schedule scales it."""
        graph = await self.graph()
        history = await with_timeout(history_of(self._client.session, self.info))
        return rate_of(history.terms, graph)

    async def commits(self) -> list[dict[str, Any]]:
        """Lists the commits that peers still keep, as `p2pnet revert --list --json` does."""
        return await with_timeout(commits.kept(self._client.session, self.info))

    # For the owner

    async def access(self, /, **change: str | Sequence[str]) -> dict[str, str | list[str]]:
        """Returns who may `train`, `infer` and `export`, in the format of `access` in a spec.

        The owner can change this by passing arguments: `await network.access(train="anyone")`.

        Raises:
            SpecError: the new terms are invalid.
            UsageError: you are not the network's owner.
        """
        session, owner = self._client.session, self._client.owner()
        return (
            await with_timeout(ownership.change_access(session, self.info, owner, change))
        ).shown()

    async def ticket(self, peer_id: str, uses: Sequence[str], for_s: float) -> str:
        """Issues a ticket that lets a peer `train`, `infer` or `export` for `for_s` seconds.

        Returns the ticket as text. That peer installs it with `p2pnet ticket use FILE`.

        Raises:
            SpecError: `uses` has an unknown entry.
            UsageError: you are not the network's owner, or `peer_id` is invalid.
        """
        owner, now_ms = self._client.owner(), wall_ms()
        check_owner(self.info, owner, "issue tickets")
        if not 0 < for_s <= TICKET_MS_MAX // 1000:
            raise UsageError(f"a ticket is for up to {TICKET_MS_MAX // 86_400_000} days")
        _check_peer_id(peer_id)
        until_ms = now_ms + round(for_s * 1000)
        signed = new_ticket(owner, self.info.network_id, peer_id, uses, until_ms, now_ms)
        return tickets.as_text(signed)

    async def revoke_tickets(self, peer_id: str) -> None:
        """Revokes all of a peer's tickets for this network.

        Raises:
            UsageError: you are not the network's owner, or `peer_id` is invalid.
        """
        session, owner = self._client.session, self._client.owner()
        check_owner(self.info, owner, "revoke tickets")
        _check_peer_id(peer_id)
        await with_timeout(ownership.change_access(session, self.info, owner, {}, revoked=peer_id))

    async def revert(self, to: int | None = None) -> int:
        """Rolls the network back to an earlier commit, and returns that commit's step.

        Args:
            to: a step from `commits`; by default the commit before the latest one.

        Raises:
            UsageError: you are not the network's owner, or there is no such commit.
            NotFoundError: peers no longer keep that commit. The message names the nearest ones.
        """
        await self.abandon()
        session, owner = self._client.session, self._client.owner()
        return await with_timeout(commits.revert(session, self.info, owner, to))

    async def cancel(self, reason: str = "") -> None:
        """Cancels the network permanently: it can no longer be hosted, trained or used.

        Raises:
            UsageError: you are not the network's owner, it is already cancelled, or the reason is
                longer than 200 characters.
        """
        await self.abandon()
        session, owner = self._client.session, self._client.owner()
        await with_timeout(release_pruning.cancel(session, owner, self.info, reason))
        await names.forget(session, self.info.network_id, owner)


def _check_peer_id(text: str) -> None:
    if not is_peer_id(text):
        raise UsageError(f"{text[:80]!r} is not a peer id, as `p2pnet join` prints it")
