"""`AsyncNetwork`: the core's methods for one network, and those that features add."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from p2pnet import wiring
from p2pnet.client.connection import with_timeout
from p2pnet.client.inference.network_inference import NetworkInference
from p2pnet.client.session import Session
from p2pnet.client.training.trainer import NetworkTrainer
from p2pnet.client.weights import FILE_SUFFIXES, GGUF, Exported, NetworkWeights
from p2pnet.errors import UsageError

if TYPE_CHECKING or wiring.is_installed("language"):
    from p2pnet.features.language.client import LanguageModel
else:
    LanguageModel = wiring.MissingClass("language")
if TYPE_CHECKING or wiring.is_installed("verification"):
    from p2pnet.features.verification.client import HostStanding
else:
    HostStanding = wiring.MissingClass("verification")

__all__ = ["AsyncNetwork", "HostStanding", "LanguageModel"]

RELEASE_SIGNER: wiring.Hook[Callable[[Session, str, Path], Awaitable[Callable[[Path], Path]]]] = (
    wiring.Hook("release signer")
)


class AsyncNetwork(LanguageModel, HostStanding, NetworkTrainer, NetworkInference, NetworkWeights):
    """A network in the swarm. Get one from `AsyncClient.submit` or `AsyncClient.network`."""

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
            signer = await with_timeout(RELEASE_SIGNER.load()(session, charter_id, Path(sign)))
        suffix = path.suffix.lower()
        has_tokenizer = bool((await self.graph()).tokenizer)
        is_checkpoint = has_tokenizer and suffix not in FILE_SUFFIXES
        if is_checkpoint or suffix == GGUF or await asyncio.to_thread(path.is_dir):
            written = await LanguageModel._export_checkpoint(
                self, path, step, merge, weights, progress
            )
        elif merge or weights:
            raise UsageError(
                "--merge and --weights need an imported model, and a directory or .gguf file: for "
                f"other files, make a network with `p2pnet merge {self.name}`, and export that"
            )
        else:
            written = await self._export_file(path, step)
            if has_tokenizer and wiring.is_installed("language"):
                await LanguageModel._export_license(self, path)
        if signer is not None:
            await asyncio.to_thread(signer, path)
        return written
