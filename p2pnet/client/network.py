"""`AsyncNetwork`: trains, runs and cancels a network, and fetches its weights."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pnet.base.datadir import write_whole
from p2pnet.client import datasets, release_checks
from p2pnet.client.asked_network import AskedNetwork
from p2pnet.client.inference import batched
from p2pnet.client.inference.routing import Passes
from p2pnet.client.open_network import STEP_TIMEOUT_S, limited
from p2pnet.client.owned_network import OwnedNetwork
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.trained_network import TrainedNetwork
from p2pnet.client.training.data_sources import Data
from p2pnet.errors import ForgedError, RemoteError, ResourceError, UsageError
from p2pnet.features.governance import release_keys
from p2pnet.features.governance.charters import find_charter
from p2pnet.features.governance.releases import copy_of
from p2pnet.features.language import import_export
from p2pnet.features.language.adapters import AdapterFile, adapt, write_adapter
from p2pnet.graph.adapters import Adaptation, adapters_of
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.hops.tensors import Array
from p2pnet.log.frozen import States
from p2pnet.vnode.state import decode_state, encode_export, model_digest, weights_of

if TYPE_CHECKING:
    from torch import Tensor


ONNX = ".onnx"
WEIGHT_FILES = (".safetensors", ".npz", ".pt", ".pth")


async def fetch_weights(session: Session, network: NetworkInfo, states: States) -> dict[str, Array]:
    """Fetches the parameters and buffers of a commit, by VNODE.PARAM.

    Frozen VNodes have the state that they began with, after step 0.

    Raises:
        UnreachableError: no peer has one of the states.
        ForgedError: the states are from different steps.
    """
    vnodes = sorted(states)
    blobs = await asyncio.gather(
        *(session.fetch(states[vnode], network.state_url) for vnode in vnodes)
    )
    weights: dict[str, Array] = {}
    steps: list[int] = []
    for vnode, data in zip(vnodes, blobs, strict=True):
        tensors, step = decode_state(data)
        steps += [step] if step else []
        weights |= weights_of(vnode, tensors)
    if len(dict.fromkeys(steps)) > 1:
        raise ForgedError(f"the commit has states of several steps: {sorted(set(steps))}")
    return weights


def write_weights(path: Path, weights: Mapping[str, Array]) -> None:
    """Writes weights atomically, for safetensors, numpy (.npz) or torch.load (.pt, .pth).

    Raises:
        UsageError: the path has another suffix.
        ResourceError: it cannot be written.
    """
    check_weights_path(path)
    file = io.BytesIO()
    match path.suffix.lower():
        case ".npz":
            np.savez(file, allow_pickle=False, **weights)
        case ".pt" | ".pth":
            import torch

            torch.save({name: torch.from_numpy(it.copy()) for name, it in weights.items()}, file)
        case suffix if suffix == ONNX:
            raise UsageError(f"{path} needs the whole network: use `export` instead")
        case _:
            file.write(encode_export(weights))
    write_whole(path, file.getvalue())


def check_weights_path(path: Path) -> None:
    """Checks what can be before the weights are there.

    Raises:
        UsageError: `write_weights` does not know the suffix.
        ResourceError: there is no such directory.
    """
    if path.suffix.lower() not in ("", *WEIGHT_FILES, ONNX):
        raise UsageError(
            f"{path} must end in .safetensors, .npz, .pt or {ONNX}, which decides the format"
        )
    if path.suffix and not path.parent.is_dir():
        why = f"there is no directory {path.parent}: create it first"
        raise ResourceError(f"{path} cannot be written: {why}")


class AsyncNetwork(TrainedNetwork, AskedNetwork, OwnedNetwork):
    """A network in the swarm; from `AsyncClient.submit` or `AsyncClient.network`."""

    async def __call__(self, x: Any) -> Any:
        """The network's output: a Tensor for a Tensor, otherwise an array. Samples come first.

        Raises:
            UsageError: `x` has a wrong shape or dtype.
            RemoteError: some samples failed; says which.
        """
        await self.finish()
        passes = await self._open_passes()
        asked = batched.infer_all(passes, await self._trainer.data.named_inputs(x))
        outcome = await limited(asked, STEP_TIMEOUT_S)
        if outcome.missing:
            first = outcome.missing[0]
            raise RemoteError(
                f"no output for samples {first.first} to {first.last}: {first.reason}"
            )
        return _like(x, outcome.output)

    async def copy(self, name: str, to: str | None = None) -> AsyncNetwork:
        """A network of its own that goes on from this one's last commit, optimizers included.

        Args:
            to: where its log and states are kept: a URL as for `join --state`, "" for peers; None:
                as networks are that you submit.

        Raises:
            UsageError: the name is taken, or the place cannot be used from here.
        """
        await self.finish()
        session, owner = self._client.session, self._client.owner()
        copied, _ = await copy_of(session, owner, self.info, name, to=to)
        return AsyncNetwork(self._client, copied, self._tokenizer)

    async def register_data(self, data: Data) -> str:
        """Has peers keep data for good, as a job of this network reads it; returns its id.

        That is a registered dataset's own id, unless the network needs it converted, as to tokens.

        Raises:
            UsageError: the data does not fit.
        """
        session, owner = self._client.session, self._client.owner()
        dataset_id, _ = await self._trainer.data.upload(data)
        dataset, holders = await limited(datasets.existing(session, dataset_id))
        if not dataset.about.expires_at_ms:
            return dataset_id
        found = await datasets.download(session, dataset, holders)
        name, source = f"{self.name[:50]}-{dataset_id[:8]}", dataset.about.source
        named = datasets.register(session, owner, name, found.x, found.y, source, found.names)
        return (await named).dataset_id

    async def weights(self, step: int | None = None) -> dict[str, Array]:
        """The last commit's parameters and buffers as numpy arrays, by VNODE.PARAM.

        `step`: those of an earlier one; raises NotFoundError if its states are not kept.

        Raises:
            ForgedError: it is a release, and has other weights than were signed.
        """
        weights = await self._fetch(await self._states(step))
        if release_checks.signed_digest(self.info):
            release_checks.check_digest(self.info, await asyncio.to_thread(model_digest, weights))
        return weights

    async def _states(self, step: int | None) -> States:
        await self.finish()
        found = release_checks.committed(self._client.session, self.info, await self.graph(), step)
        return (await limited(found))[1]

    async def _verified_states(self, step: int | None) -> States:
        """For who takes only some of them: the digest of a release is that of all."""
        states = await self._states(step)
        check = release_checks.check_states(self._client.session, self.info, states)
        await limited(check, STEP_TIMEOUT_S)
        return states

    async def _fetch(self, states: States) -> dict[str, Array]:
        return await limited(fetch_weights(self._client.session, self.info, states), STEP_TIMEOUT_S)

    async def _open_passes(self) -> Passes:
        if self._passes is None:
            check = release_checks.check_hosted(self._client.session, self.info)
            await limited(check, STEP_TIMEOUT_S)
        return await super()._open_passes()

    async def export(
        self, directory: str | Path, step: int | None = None, *, sign: str | Path = ""
    ) -> dict[str, Array]:
        """Writes the weights, as `p2pnet export`; returns them by the same names as `weights`.

        A name that ends in .safetensors, .npz or .pt is a file of weights, one in .onnx a file for
        programs that compute the network. An imported model can become a directory that
        transformers loads; an adapter one with only its own weights, which `peft` loads.

        Args:
            sign: a PEM file with the private release key, if the network was found by its charter.

        Raises:
            UsageError: the network was not imported, or the directory has files; for ONNX a package
                is missing, or torch cannot export it.
            ForgedError: it is a release, and has other weights than were signed.
        """
        path, key = Path(directory), None
        if sign:
            if not self.info.charter:
                raise UsageError("only a release is signed: name the model by its charter's id")
            charter = find_charter(self._client.session, self.info.charter.partition("@")[0])
            key = release_keys.read_private(Path(sign), (await limited(charter))[1])
        is_imported = bool((await self.graph()).tokenizer)
        if await asyncio.to_thread(path.is_dir) or (
            is_imported and path.suffix.lower() not in (*WEIGHT_FILES, ONNX)
        ):
            weights = await self._export_checkpoint(path, step)
        elif path.suffix.lower() == ONNX:
            weights = await self._export_onnx(path, step)
        else:
            check_weights_path(path)
            weights = await self.weights(step)
            await asyncio.to_thread(write_weights, path, weights)
        if key is not None:
            await asyncio.to_thread(release_keys.sign, path, key)
        return weights

    async def _export_checkpoint(self, directory: Path, step: int | None) -> dict[str, Array]:
        import_export.check_directory(directory)  # before anything is fetched
        graph = await self.graph()
        files = await import_export.files_of(self._client.session, graph)
        import_export.check_imported(graph, files)
        if adapters := [node.id for node in adapters_of(graph).values()]:
            states = await self._verified_states(step)
            weights = await self._fetch({vnode: states[vnode] for vnode in adapters})
            await asyncio.to_thread(write_adapter, directory, graph, weights, files)
        else:
            weights = await self.weights(step)
            await asyncio.to_thread(import_export.write_checkpoint, directory, weights, files)
        return weights

    async def _export_onnx(self, path: Path, step: int | None) -> dict[str, Array]:
        from p2pnet.client.onnx_file import check_onnx, write_onnx

        check_onnx(graph := await self.graph())
        weights = await self.weights(step)
        await asyncio.to_thread(write_onnx, path, graph, weights, await self._trainer.data.names())
        return weights

    async def adapter(
        self,
        rank: int = 8,
        *,
        alpha: float = 0.0,
        lr: float = 2e-4,
        name: str = "",
        rounds: int = 0,
        path: str | Path = "",
    ) -> AsyncNetwork:
        """A network that learns low-rank changes (LoRA) of this one, which stays as it is.

        It has the same weights, frozen, and can be trained, asked and exported as any other. If
        there is one already, that is it.

        Args:
            rank: of the changes: more can learn more.
            alpha: they are multiplied by alpha / rank; by default twice the rank.
            lr: the learning rate, of AdamW.
            name: by default this one's with `-adapter`.
            rounds: how many steps each peer trains alone, for slow lines; by default as here.
            path: the directory of an adapter that `export` or `peft` wrote, with which it begins;
                rank and alpha are then those of this.

        Raises:
            SpecError: there is nothing to adapt, or an invalid setting.
            UsageError: the name is taken by something else, or the swarm is too small.
        """
        await self.finish()
        client, graph = self._client, await self.graph()
        how, file, files = Adaptation(rank, alpha, lr, name, rounds), None, {}
        if path:
            file = await asyncio.to_thread(AdapterFile, Path(path))
            files = await import_export.files_of(client.session, graph)
            import_export.check_imported(graph, files)
            how = replace(how, rank=file.rank, alpha=file.alpha)

        def learned(adapted: CompiledGraph) -> Mapping[str, bytes]:
            return {} if file is None else file.states(adapted, files)

        info = await adapt(client.session, client.owner(), self.info, graph, how, learned)
        return AsyncNetwork(client, info, self._tokenizer)

    async def state_dict(self, step: int | None = None) -> dict[str, Tensor]:
        """The weights by torch's names, for `load_state_dict`; `step`: as for `weights`."""
        import torch

        from p2pnet.client.from_torch.models import torch_names

        found = torch_names(await self.graph(), await self.weights(step))
        return {name: torch.from_numpy(array) for name, array in found.items()}

    async def digest(self) -> str:
        """The `model_digest` of the weights, in hex."""
        return model_digest(await self.weights())


def _like(given: Any, output: Array) -> Any:
    if isinstance(given, Mapping):
        given = next(iter(given.values()), None)
    if isinstance(given, tuple):
        given = next(iter(given), None)
    if hasattr(given, "detach"):
        import torch

        return torch.from_numpy(output)
    return output
