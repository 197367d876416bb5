"""Converts a user's data to the form that one network takes: class numbers and column order."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import Any

import numpy as np

from p2pnet.base.tasks import cancellable
from p2pnet.client import names
from p2pnet.client.connection import with_timeout
from p2pnet.client.network_handle import NetworkHandle
from p2pnet.data.fitting import fit_input, for_training, predicts_tokens, reads_tokens
from p2pnet.data.labels import NAMELESS, Names, quoted, reorder_columns
from p2pnet.data.learned_tables import joined_tables
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import can_rehearse
from p2pnet.hops.tensors import Array
from p2pnet.records.community import Community
from p2pnet.training.batches import inputs_by_name, table_of
from p2pnet.training.data.community_data import check_sources, mixed_tables
from p2pnet.training.data.training_data import TrainingData


class NetworkData:
    """Prepares samples and targets for one network."""

    def __init__(self, network: NetworkHandle) -> None:
        self.network = network

    async def samples(
        self, data: TrainingData, *, held_out: bool = False, whole: bool = False
    ) -> tuple[Array, Array]:
        """See `AsyncNetwork.samples`, with `lazy`.

        Args:
            whole: a language model without a `max_length` gets whole samples too, not windows.
        """
        graph, source = await self.network.graph(), await self._aligned(data, held_out)
        graph = source.for_held_out(graph) if whole else for_training(graph)
        return await source.samples(self.network.session, graph)

    async def samples_by_input(
        self, inputs: Mapping[str, Array], targets: Any, *, held_out: bool
    ) -> tuple[dict[str, Array], Array]:
        """Like `samples`, for a network with several inputs."""
        graph = await self.network.graph()
        x = {name: fit_input(graph, name, array) for name, array in inputs.items()}
        placeholder = np.arange(len(targets))  # labels are converted independently of the inputs
        labels = await self._aligned(TrainingData.of_arrays(placeholder, targets), held_out)
        _, y = await labels.samples(self.network.session, graph)
        if sizes := {name: len(array) for name, array in x.items() if len(array) != len(y)}:
            raise UsageError(f"there are {len(y)} targets, but other numbers of samples: {sizes}")
        return x, y

    async def inputs(self, data: TrainingData, name: str = "") -> Array:
        """Returns only the samples, for the input `name` if there are several. See `samples`."""
        graph = await self.network.graph()
        await data.locate(self.network.session)
        source = await self._with_own_columns(data)
        x = await source.inputs(self.network.session, graph)
        if source.names.columns:
            wanted = (await self.names()).columns
            x = reorder_columns(x, source.names.columns, wanted, self.network.name)
        return fit_input(graph, name or next(iter(graph.inputs)), x)

    async def named_inputs(self, x: Any) -> dict[str, Array]:
        """Returns the inputs by name, with a DataFrame's columns in the network's order."""
        array, columns = table_of(x) if hasattr(x, "columns") else (x, ())
        if columns:
            array = reorder_columns(array, columns, (await self.names()).columns, self.network.name)
        return inputs_by_name(await self.network.graph(), array)

    async def names(self) -> Names:
        """Returns the network's class and column names."""
        network = self.network
        return await with_timeout(names.find(network.session, network.info, await network.graph()))

    async def upload(self, data: TrainingData, *, held_out: bool = False) -> tuple[str, int]:
        """Stores data on peers in the form that a job reads; see `TrainingData.upload`.

        Without a `max_length`, held-out data is in windows too: earlier feeders read only those.
        """
        network, graph = self.network, await self.network.graph()
        source = await self.for_job(data, held_out=held_out)
        return await source.upload(network.session, network.owner(), graph, held_out=held_out)

    async def for_job(self, data: TrainingData, *, held_out: bool = False) -> TrainingData:
        """What `upload` stores. Raises UsageError if this user may not start a job on it."""
        network, graph = self.network, await self.network.graph()
        if isinstance(community := await network.session.policy(), Community):
            data = await self.open(data)
            await check_sources(network.session, community, network.owner(), data, graph)
            if data.parts[0][0] is not data and not reads_tokens(graph):
                data = await mixed_tables(network.session, data.parts, (await self.names()).classes)
        source = await self._aligned(data, held_out)
        if not held_out:
            source.require_all_rows()
            if source.records and can_rehearse(graph) and not await self._has_table(source):
                await self._remember_table(source)  # a task's model chats again
        return source

    async def open(self, data: TrainingData) -> TrainingData:
        """Locates the data. Of a table with text, it selects the columns that the network has."""
        await data.locate(self.network.session)
        graph = await self.network.graph()
        if predicts_tokens(graph) and await cancellable(data.may_use_remembered):
            await cancellable(data.as_records, await self.names())
        return await self._with_own_columns(data)

    async def _with_own_columns(self, source: TrainingData) -> TrainingData:
        if source.unread is None:
            return source
        return await asyncio.to_thread(source.with_columns, (await self.names()).columns)

    async def _has_table(self, source: TrainingData) -> bool:
        return bool((await source.table_names(self.network.session)).reply)

    async def _remember_table(self, source: TrainingData) -> None:
        network, session = self.network, self.network.session
        await cancellable(source.as_records, known := await self.names())
        table = await source.table_names(session)
        if source.objective.kind:  # a reward accepts other replies than the table's
            table = joined_tables([table, NAMELESS])
        else:
            await source.require_clear_kind(session)
        await with_timeout(
            names.remember_table(session, network.info, network.owner(), known, table)
        )

    async def _aligned(self, data: TrainingData, held_out: bool) -> TrainingData:
        """Numbers the data's classes and columns as the network does."""
        network, session = self.network, self.network.session
        graph, source = await network.graph(), await self.open(data)
        if graph.tokenizer and graph.trainable and not held_out and await self._has_table(source):
            await self._remember_table(source)
        if (given := await source.find_names(session)) == NAMELESS:
            return source
        if given.classes and graph.target.dtype != "int64":
            raise UsageError(
                f"{network.name} predicts numbers, but the labels are text: {quoted(given.classes)}"
            )
        if given.classes:
            source = await source.respelled(session, (await self.names()).classes)
            given = await source.find_names(session)
        if held_out:
            known = names.for_held_out(network.name, await self.names(), given)
        else:
            known = await with_timeout(
                names.settle(session, network.info, graph, network.owner(), given)
            )
        return await source.by(session, known, network.name)
