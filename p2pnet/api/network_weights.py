"""Downloads a network's weights, writes them to files, and copies them to a new network."""

from __future__ import annotations

import asyncio
import io
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Self

import numpy as np

from p2pnet.api.network import NetworkBase
from p2pnet.base.datadir import write_shared
from p2pnet.base.keys import KeyPair
from p2pnet.client import names, submission
from p2pnet.client.connection import STEP_TIMEOUT_S, with_timeout
from p2pnet.client.exported_files import (
    FILE_SUFFIXES,
    GGUF,
    ONNX,
    Exported,
)
from p2pnet.client.networks import access_of
from p2pnet.client.owners_commit import check_owners_commit, committed_for
from p2pnet.client.provenance import inheritance_from
from p2pnet.client.release_checks import (
    check_digest,
    check_one_step,
    check_states,
    digest_of,
    signed_digest,
)
from p2pnet.client.session import NetworkInfo, Session
from p2pnet.client.stored_commits import FoundCommit, commit_to_export
from p2pnet.compute.state import decode_state, encode_export, model_digest, weights_of
from p2pnet.data.labels import NAMELESS
from p2pnet.errors import ResourceError, UsageError
from p2pnet.from_torch.weight_names import torch_names
from p2pnet.graph.compiled import CompiledGraph
from p2pnet.graph.compiler import from_json
from p2pnet.graph.swarm_defaults import inherited_access
from p2pnet.hops.tensors import Array
from p2pnet.log.frozen import States

if TYPE_CHECKING:
    from torch import Tensor


class NetworkWeights(NetworkBase):
    """Reads one network's weights, after committing the steps that this client has trained."""

    async def weights(self, step: int | None = None) -> dict[str, Array]:
        """Returns the parameters and buffers as numpy arrays, keyed by VNODE.PARAM.

        While the network cannot run, its owner gets the last commit that their own node or another
        online one holds, with a warning that names its step.

        Args:
            step: the step of an earlier commit; by default the latest commit.

        Raises:
            NotFoundError: peers no longer keep that commit.
            UsageError: in a public swarm, a stranger has orchestrated your network: give a `step`.
            ForgedError: the network is a release, and its weights differ from the signed ones.
        """
        info = self.info
        weights = await self._fetch(await self._states(step))
        if signed_digest(info):
            check_digest(info, await asyncio.to_thread(model_digest, weights))
        return weights

    async def state_dict(self, step: int | None = None) -> dict[str, Tensor]:
        """Returns the weights under torch's names, for `load_state_dict`. See `weights`."""
        import torch

        found = torch_names(await self.graph(), await self.weights(step))
        return {name: torch.from_numpy(array) for name, array in found.items()}

    async def digest(self) -> str:
        """Returns the model digest: the SHA-256 of the weights, in hex."""
        network = self._network
        work = digest_of(network.session, network.info, (await self._commit(None)).states)
        check_digest(network.info, digest := await with_timeout(work, STEP_TIMEOUT_S))
        return digest

    async def copy(self, name: str, to: str | None = None, *, step: int | None = None) -> Self:
        """Creates an independent network from the latest commit, including the optimizer state.

        Args:
            to: where the copy's log and states are stored: a URL as for `join --state`, or "" for
                peers. By default they go where those of any network that you submit go.
            step: the step of the commit to copy instead.

        Raises:
            UsageError: the name is taken, or the store cannot be used from this machine.
        """
        await self.finish()
        session, owner = self._client.session, self._client.owner()
        copied, _ = await copy_network(session, owner, self.info, name, step, to)
        return type(self)(self._client, copied)

    async def _weights_of(self, vnodes: list[str], states: States) -> dict[str, Array]:
        """Returns some VNodes' weights. A release is verified in full, as its digest covers all."""
        network = self._network
        await with_timeout(check_states(network.session, network.info, states), STEP_TIMEOUT_S)
        return await self._fetch({vnode: states[vnode] for vnode in vnodes})

    async def _export_file(self, path: Path, step: int | None) -> Exported:
        """Writes a single file in the format that its suffix names. Returns the weights."""
        if path.suffix.lower() == ONNX:
            from p2pnet.from_torch.onnx_file import check_onnx, write_onnx

            check_onnx(graph := await self.graph())
            weights = await self.weights(step)
            await asyncio.to_thread(write_onnx, path, graph, weights, await self._data.names())
        else:
            check_weights_path(path)
            weights = await self.weights(step)
            in_file = file_tensors(await self.graph(), weights)
            await asyncio.to_thread(write_weights, path, in_file)
            return Exported(weights, len(in_file), await asyncio.to_thread(model_digest, weights))
        return await asyncio.to_thread(Exported.of, weights)

    async def _states(self, step: int | None) -> States:
        """Returns the references to a commit's states."""
        return (await self._step_and_states(step))[1]

    async def _step_and_states(self, step: int | None) -> tuple[int, States]:
        """Like `_states`, also with the commit's step, which is 0 in a frozen network."""
        found = await self._commit(step)
        if step is None:
            network, graph = self._network, await self.graph()
            check = check_owners_commit(network.session, self.info, graph, network.owner(), found)
            await with_timeout(check)
        return found.step, found.states

    async def _commit(self, step: int | None) -> FoundCommit:
        await self._steps.finish()
        network = self._network
        graph = await network.graph()
        work = commit_to_export(network.session, network.info, graph, network.owner(), step)
        return await with_timeout(work, STEP_TIMEOUT_S)

    async def _fetch(self, states: States) -> dict[str, Array]:
        network = self._network
        return await with_timeout(
            fetch_weights(network.session, network.info, states), STEP_TIMEOUT_S
        )


async def fetch_weights(session: Session, network: NetworkInfo, states: States) -> dict[str, Array]:
    """Downloads the parameters and buffers of a commit, keyed by VNODE.PARAM.

    Frozen VNodes keep their initial state, from step 0.

    Raises:
        UnreachableError: no peer has one of the states.
        ForgedError: the states are from different steps.
    """
    vnodes = sorted(states)
    blobs = await asyncio.gather(
        *(session.fetch(states[vnode], network.state_url) for vnode in vnodes)
    )
    weights: dict[str, Array] = {}
    steps: set[int] = set()
    for vnode, data in zip(vnodes, blobs, strict=True):
        tensors, step = decode_state(data)
        steps.add(step)
        weights |= weights_of(vnode, tensors)
    check_one_step(steps)
    return weights


def file_tensors(graph: CompiledGraph, weights: Mapping[str, Array]) -> Mapping[str, Array]:
    """What a weights file has: a module's state_dict. Imported models export theirs as folders."""
    return weights if graph.tokenizer else torch_names(graph, weights)


def write_weights(path: Path, weights: Mapping[str, Array]) -> None:
    """Writes weights atomically, for safetensors, numpy (.npz) or torch.load (.pt, .pth).

    Raises:
        UsageError: the path has another suffix.
        ResourceError: the file cannot be written.
    """
    check_weights_path(path)
    file = io.BytesIO()
    match path.suffix.lower():
        case ".npz":
            np.savez(file, allow_pickle=False, **weights)
        case ".pt" | ".pth":
            import torch

            torch.save({key: torch.from_numpy(w.copy()) for key, w in weights.items()}, file)
        case suffix if suffix in (ONNX, GGUF):
            raise UsageError(f"{path} needs the whole network: use `export` instead")
        case _:
            file.write(encode_export(weights))
    write_shared(path, file.getvalue())


def check_weights_path(path: Path) -> None:
    """Validates an output path, so that a bad one fails before the download.

    Raises:
        UsageError: the suffix names no supported format.
        ResourceError: the directory does not exist.
    """
    if path.suffix.lower() not in ("", *FILE_SUFFIXES, GGUF):
        raise UsageError(
            f"{path} must end in .safetensors, .npz, .pt, {ONNX} or {GGUF}, which decides the "
            "format"
        )
    if path.suffix and not path.parent.is_dir():
        why = f"there is no directory {path.parent}: create it first"
        raise ResourceError(f"{path} cannot be written: {why}")


async def copy_network(
    session: Session,
    owner: KeyPair,
    network: NetworkInfo,
    name: str,
    step: int | None = None,
    to: str | None = None,
) -> tuple[NetworkInfo, int]:
    """Submits a network that continues from another one's commit. Returns it and that step.

    Args:
        step: the commit's step; by default the latest commit.
        to: where the new log and states are stored; see `state_url` of `submission.submit`.

    Raises:
        NotFoundError: peers no longer keep the commit. The message lists those that they keep.
        UsageError: the name is taken, or the swarm is too small.
        ForgedError: the network is a release, and its weights differ from the signed ones.
    """
    from p2pnet.graph.spec import with_access

    status = await session.status(network)
    graph = from_json(status.graph)
    step, states = await committed_for(session, network, graph, owner, step)
    await check_states(session, network, states)
    access = inherited_access(await session.policy(), access_of(status, graph))
    graph = with_access(replace(graph, name=name), access)
    fetch = {vnode: partial(session.fetch, ref, network.state_url) for vnode, ref in states.items()}
    labels = await names.find(session, network, graph)
    inherited = await inheritance_from(session, network, "copied", step)
    copied = await submission.submit(
        session, graph, owner, fetch, step=step, state_url=to, inherited=inherited
    )
    if labels != NAMELESS:
        await names.keep(session, copied.network_id, owner, labels)
    return copied, step
