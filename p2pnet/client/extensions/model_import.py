"""What the language-model feature adds to `AsyncClient` (docs/language.md)."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnet.client.network import AsyncNetwork


class ModelImporter(ABC):
    """Creates networks from published checkpoints."""

    @abstractmethod
    async def import_model(
        self,
        path: str | Path,
        *,
        name: str,
        context: int = 0,
        weights: str = "",
        train: Sequence[str] = (),
        optimizer: Mapping[str, Any] | None = None,
        orchestrator: str = "",
        access: Mapping[str, str | Sequence[str]] | None = None,
        progress: Callable[[int, int], object] = lambda done, total: None,
        chat_template: str = "",
        draft_model: str = "",
        guesser: str = "",
        stored: Callable[[int, int], object] = lambda done, total: None,
        from_scratch: bool = False,
        tokenizer: str | Path = "",
        max_length: int | None = None,
        rounds: int | str | Mapping[str, Any] | None = None,
        seed: int = 0,
        check: str = "",
        training_version: int | None = None,
    ) -> AsyncNetwork:
        """Creates a network from a published language model, and waits until it is placed.

        Weights are read and uploaded one VNode at a time. If the import is interrupted, repeat the
        call: weights that peers already have are skipped, and a finished network is returned.

        Args:
            path: a checkpoint directory as transformers saves it, a GGUF file, or a model on the
                Hugging Face hub ("owner/name"). With `from_scratch` also a lone config.json.
            context: the context length in tokens; 0 for the model's own.
            weights: `float32`, `bfloat16`, `int8` or `int4`. Quantized weights need less memory and
                time, and are less accurate. Defaults to the checkpoint's format.
            train: the nodes to fine-tune, such as `layers.29` and `norm`. The others are frozen.
            optimizer: for the nodes in `train`; by default AdamW with a learning rate of 0.0001.
                With `from_scratch` it is Muon, and settings of Muon or AdamW replace pre-training's
                defaults one by one. Without a `type`, the default one stays.
            orchestrator, access: as for `submit`.
            progress: called with the number of VNodes uploaded so far, and the total.
            chat_template: a Jinja template that replaces the model's own.
            draft_model: the name of a smaller network with the same tokenizer, for speculative
                decoding. The caller's node runs it, and hosts verify several tokens per pass.
            guesser: an alias of `draft_model`.
            stored: called with the bytes of weights uploaded so far, and the total.
            from_scratch: read only the config, and train all weights from random values.
            tokenizer: with `from_scratch`, the model whose tokenizer and chat template are used: a
                directory, a model on the hub or an imported network. By default that at `path`.
            max_length: the most tokens in a training sample; by default the context, up to 2,048.
            rounds: train in rounds (DiLoCo) of this many inner steps, or `auto`; or a spec's
                `rounds`. In a community the default is `auto`, and 0 trains without rounds.
            seed: of the random weights.
            check: `auto` or `all` to have other peers verify the training, as in a spec.
            training_version: as in a spec; 1 lets peers with earlier versions take part.

        Raises:
            SpecError: the model is not supported. This is raised before anything is uploaded.
            UsageError: the files cannot be read, the name is taken, or the swarm is too small.
        """
