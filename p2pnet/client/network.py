"""`AsyncNetwork`: the public interface to one network, composed of smaller parts."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import cached_property
from pathlib import Path
from typing import Any

from p2pnet.client import datasets, names, ownership, tickets
from p2pnet.client.connection import with_timeout
from p2pnet.client.delegation import delegate
from p2pnet.client.extensions.language import LanguageModel, Tokenizer
from p2pnet.client.extensions.release_signing import ReleaseSigner
from p2pnet.client.extensions.verification import HostStanding
from p2pnet.client.inference.network_inference import NetworkInference
from p2pnet.client.inspection.describe import where_json
from p2pnet.client.network_handle import Connected, NetworkHandle
from p2pnet.client.session import NetworkInfo
from p2pnet.client.training import commits
from p2pnet.client.training.data_sources import Data
from p2pnet.client.training.network_data import NetworkData
from p2pnet.client.training.step_queue import StepQueue
from p2pnet.client.training.trainer import NetworkTrainer
from p2pnet.client.weights import FILE_SUFFIXES, GGUF, Exported, NetworkWeights, copy_network
from p2pnet.data.token_samples import samples_of
from p2pnet.errors import UsageError
from p2pnet.graph.adapters import Adaptation
from p2pnet.hops.tensors import Array
from p2pnet.wiring import Slot

_LANGUAGE = Slot[
    Callable[[NetworkTrainer, NetworkInference, NetworkWeights, Tokenizer | None], LanguageModel]
]("client extension")
_VERIFICATION = Slot[Callable[[NetworkHandle], HostStanding]]("client extension")
_SIGNING = Slot[type[ReleaseSigner]]("client extension")


class AsyncNetwork:
    """A network in the swarm. Get one from `AsyncClient.submit` or `AsyncClient.network`."""

    def __init__(
        self, client: Connected, info: NetworkInfo, tokenizer: Tokenizer | None = None
    ) -> None:
        self.info = info
        """The network's record in the DHT."""
        self._client = client
        self._tokenizer = tokenizer  # spares an import from downloading its own tokenizer
        self._handle = NetworkHandle(client, info)
        self._trainer = NetworkTrainer(self._handle)
        self._data, self._steps = self._trainer.data, self._trainer.steps
        self._inference = NetworkInference(self._trainer)
        self._weights = NetworkWeights(self._trainer)

    @cached_property
    def _language(self) -> LanguageModel:
        create = _LANGUAGE["language model"]
        return create(self._trainer, self._inference, self._weights, self._tokenizer)

    @cached_property
    def _hosts(self) -> HostStanding:
        return _VERIFICATION["host standing"](self._handle)

    @property
    def name(self) -> str:
        """The name that the network was submitted with."""
        return self.info.name

    status = delegate("_handle", NetworkHandle.status)
    graph = delegate("_handle", NetworkHandle.graph)

    async def locate(self, vnode: str | None = None) -> list[dict[str, Any]]:
        """Lists the hosts of all VNodes, or of one, as `p2pnet whereis --json` prints them.

        VNodes without a DHT record are omitted: they have just moved, or have no host.
        """
        vnodes = () if vnode is None else (vnode,)
        rows = await with_timeout(self._client.session.where_is(self.info, vnodes))
        return [where_json(row) for row in rows]

    # Data

    inputs = delegate("_data", NetworkData.inputs)
    classes = delegate("_data", NetworkData.classes)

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
        x, y = await self._data.samples(data, held_out=held_out)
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
        dataset_id, _ = await self._data.upload(data)
        dataset, holders = await with_timeout(datasets.existing(session, dataset_id))
        if not dataset.about.expires_at_ms:
            return dataset_id
        name = f"{self.name[:50]}-{dataset_id[:8]}"
        return (await datasets.register_copy(session, owner, name, dataset, holders)).dataset_id

    # Training

    train = delegate("_trainer", NetworkTrainer.train)
    begin_job = delegate("_trainer", NetworkTrainer.begin_job)
    job = delegate("_trainer", NetworkTrainer.job)
    stop_job = delegate("_trainer", NetworkTrainer.stop_job)
    audit = delegate("_trainer", NetworkTrainer.audit)
    train_step = delegate("_trainer", NetworkTrainer.train_step)
    backward = delegate("_trainer", NetworkTrainer.backward)
    backward_parts = delegate("_trainer", NetworkTrainer.backward_parts)
    parts = delegate("_trainer", NetworkTrainer.parts)
    give = delegate("_steps", StepQueue.give)
    finish = delegate("_steps", StepQueue.finish)
    abandon = delegate("_steps", StepQueue.abandon)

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
        return await with_timeout(commits.rate(self._client.session, self.info, await self.graph()))

    async def commits(self) -> list[dict[str, Any]]:
        """Lists the commits that peers still keep, as `p2pnet revert --list --json` does."""
        return await with_timeout(commits.kept(self._client.session, self.info))

    # Inference

    __call__ = delegate("_inference", NetworkInference.__call__)
    infer = delegate("_inference", NetworkInference.infer)
    who_answers = delegate("_inference", NetworkInference.who_answers)
    evaluate = delegate("_inference", NetworkInference.evaluate)
    serve = delegate("_inference", NetworkInference.serve)
    generate = delegate("_language", LanguageModel.generate)
    chat = delegate("_language", LanguageModel.chat)
    tokenizer = delegate("_language", LanguageModel.tokenizer)
    writer = delegate("_language", LanguageModel.writer)

    # Weights

    weights = delegate("_weights", NetworkWeights.weights)
    state_dict = delegate("_weights", NetworkWeights.state_dict)
    digest = delegate("_weights", NetworkWeights.digest)

    async def export(
        self,
        directory: str | Path,
        step: int | None = None,
        *,
        sign: str | Path = "",
        merge: bool = False,
        weights: str = "",
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> Exported:
        """Writes the weights to disk, as `p2pnet export` does. Returns them, keyed like `weights`.

        The returned dict also has the attributes `tensors` and `model_digest`. A checkpoint is
        never in memory whole: the dict has memory-mapped arrays, or none for GGUF and bfloat16.

        Args:
            directory: a weights file (.safetensors, .npz or .pt), an ONNX model (.onnx), a GGUF
                file (.gguf), or a directory. An imported model becomes a directory that
                transformers loads. An adapter becomes one with only its own weights, for peft.
            step: the step of an earlier commit; by default the latest commit.
            sign: a PEM file with the private release key, if the network was found by its charter.
            merge: write an adapter merged into its base model, as is always done for GGUF.
            weights: "float32" (a directory's default) or "bfloat16"; for GGUF also "int8" or
                "int4", and by default as in `merge`.
            progress: called with the number of a checkpoint's written tensors, and their total.

        Raises:
            UsageError: a directory is not empty, a GGUF file exists, the network was not imported,
                or the format cannot represent it. For ONNX, a package may be missing.
            ForgedError: the network is a release, and its weights differ from the signed ones.
        """
        path, signer = Path(directory), None
        if sign:
            if not self.info.charter:
                raise UsageError("only a release is signed: name the model by its charter's id")
            session, charter_id = self._client.session, self.info.charter.partition("@")[0]
            signer = await with_timeout(
                _SIGNING["release signer"].load(session, charter_id, Path(sign))
            )
        suffix = path.suffix.lower()
        is_checkpoint = (await self.graph()).tokenizer and suffix not in FILE_SUFFIXES
        if is_checkpoint or suffix == GGUF or await asyncio.to_thread(path.is_dir):
            written = await self._language.export_checkpoint(path, step, merge, weights, progress)
        elif merge or weights:
            raise UsageError(
                "--merge and --weights need an imported model, and a directory or .gguf file: for "
                f"other files, make a network with `p2pnet merge {self.name}`, and export that"
            )
        else:
            written = await self._weights.export_file(path, step)
        if signer is not None:
            await asyncio.to_thread(signer.sign, path)
        return written

    async def merge(
        self,
        name: str,
        step: int | None = None,
        *,
        weights: str = "",
        progress: Callable[[int, int], object] = lambda done, total: None,
    ) -> AsyncNetwork:
        """Creates a frozen network from a commit, with an adapter merged into the weights.

        It runs at the speed of an imported model, can get an `adapter` again, and has the same
        access restrictions. This network stays unchanged.

        Args:
            step: the step of an earlier commit; by default the latest commit.
            weights: "float32", "bfloat16", "int8" or "int4". By default as in this network, but
                "int8" for an adapter of "int4".
            progress: called with the number of VNodes that are merged and stored, and their total.

        Raises:
            UsageError: the name is taken, or the swarm is too small.
            ForgedError: the network is a release, and its weights differ from the signed ones.
        """
        info = await self._language.submit_merged(name, step, weights, progress)
        return AsyncNetwork(self._client, info, self._tokenizer)

    async def copy(self, name: str, to: str | None = None) -> AsyncNetwork:
        """Creates an independent network from the latest commit, including the optimizer state.

        Args:
            to: where the copy's log and states are stored: a URL as for `join --state`, or "" for
                peers. By default they go where those of any network that you submit go.

        Raises:
            UsageError: the name is taken, or the store cannot be used from this machine.
        """
        await self.finish()
        session, owner = self._client.session, self._client.owner()
        copied, _ = await copy_network(session, owner, self.info, name, to=to)
        return AsyncNetwork(self._client, copied, self._tokenizer)

    async def adapter(
        self,
        rank: int = 8,
        *,
        alpha: float = 0.0,
        lr: float = 2e-4,
        name: str = "",
        rounds: int | str | None = None,
        path: str | Path = "",
        max_length: int | None = None,
        check: str = "",
        replicas: int = 0,
        chat_template: str = "",
        training_version: int | None = None,
        optimizer: str = "",
    ) -> AsyncNetwork:
        """Creates a network that fine-tunes this one with LoRA. This one stays unchanged.

        The new network has the same weights, frozen, plus low-rank adapters. It can be trained, run
        and exported like any other. If it already exists, it is returned.

        Args:
            rank: the adapters' rank. A higher rank can learn more.
            alpha: the adapters' output is scaled by alpha / rank; by default twice the rank.
            lr: the learning rate.
            name: by default this network's name plus `-adapter`.
            rounds: train in rounds (DiLoCo) of this many local steps, or `auto`, for slow links; by
                default as this network does, and in a community `auto` unless this is 0.
            path: an adapter's directory, written by `export` or peft, to start from. It also
                determines rank and alpha.
            max_length: the most tokens in a sample, for a language model; by default its context,
                up to 2,048. Hosts reserve memory for that many.
            check: `auto` or `all` to have other hosts recompute steps, as in a spec.
            replicas: how many hosts have each layer, and share each step; with `check`, 2 by
                default. Both settings are otherwise those of this network.
            chat_template: a Jinja template; by default the one in `path`, or else this network's.
            training_version: as in a spec; 1 lets peers with earlier versions take part.
            optimizer: `AdamW`, the default for a new network, or `Muon`.

        Raises:
            SpecError: the network has no layers to adapt, or a setting is invalid.
            UsageError: a different network has that name, or the swarm is too small.
        """
        settings = Adaptation(
            rank, alpha, lr, name, rounds, max_length, check, replicas, training_version, optimizer
        )
        info = await self._language.submit_adapter(settings, path, chat_template)
        return AsyncNetwork(self._client, info, None if path or chat_template else self._tokenizer)

    # Hosts

    quarantined = delegate("_hosts", HostStanding.quarantined)
    lies = delegate("_hosts", HostStanding.lies)
    pardon = delegate("_hosts", HostStanding.pardon)
    credits = delegate("_hosts", HostStanding.credits)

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
        signed = ownership.issue_ticket(self.info, self._client.owner(), peer_id, uses, for_s)
        return tickets.as_text(signed)

    async def revoke_tickets(self, peer_id: str) -> None:
        """Revokes all of a peer's tickets for this network.

        Raises:
            UsageError: you are not the network's owner, or `peer_id` is invalid.
        """
        session, owner = self._client.session, self._client.owner()
        await with_timeout(ownership.revoke_tickets(session, self.info, owner, peer_id))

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
        await with_timeout(ownership.cancel(session, self.info, owner, reason))
        await names.forget(session, self.info.network_id, owner)
