"""A checkpoint for pre-training, whose weights are initialized as transformers does it."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

import numpy as np

from p2pnet.hops.tensors import Array
from p2pnet.language.models.architecture import Source
from p2pnet.language.models.config_json import CONFIG, Config, parse_object
from p2pnet.language.models.families import design


class RandomWeights:
    """A `Checkpoint` with the layout of the network. A tensor depends only on its name and `seed`.

    Unlike in transformers, the pad token's embedding is not zero. Packed samples have no padding,
    and many tokenizers use that token to end texts too.

    Raises:
        SpecError: the config is not supported.
    """

    weights = "float32"

    def __init__(self, files: Mapping[str, str], seed: int) -> None:
        from p2pnet.graph.spec import load_spec

        self.files = dict(files)
        self.config = parse_object(CONFIG, files[CONFIG])
        graph = load_spec({"name": "shapes", "seed": seed, **design(self.config).spec})
        self._shapes = {
            f"{node.id}.{name}": shape
            for node in graph.nodes
            for name, shape in node.param_shapes.items()
        }
        self._config, self._seed = Config(self.config, self.config["model_type"]), seed
        self._std = self._config.number("initializer_range", 0.02)

    def locate(self, param: str, source: Source) -> Source:
        """Keeps only the factor that the network folds into the parameter."""
        return Source(param, times=source.times)

    def shape(self, tensor: str) -> tuple[int, ...] | None:
        return self._shapes.get(tensor)

    def read(self, tensor: str, part: int | None = None, columns: range | None = None) -> Array:
        shape, std = self._shapes[tensor], self._std
        random = np.random.default_rng([self._seed, *tensor.encode()])
        if tensor.endswith(".A_log"):  # Gated DeltaNet's decay rates
            return np.log(random.uniform(0.01, 16, shape)).astype(np.float32)
        if tensor.endswith(".dt_bias") or (tensor.endswith(".weight") and len(shape) == 1):
            return np.ones(shape, np.float32)  # also norms and Gemma 4's scales
        if tensor.endswith("bias") and not tensor.endswith(".gate.bias"):  # not an MoE router's
            return np.zeros(shape, np.float32)
        if self._config.family == "gpt2" and tensor.endswith(("out_proj.weight", "c_proj.weight")):
            # These add to the residual stream (Radford et al., "Language Models are Unsupervised
            # Multitask Learners", 2019).
            std /= math.sqrt(2 * self._config.whole("n_layer"))
        values = random.standard_normal(shape, np.float32)
        values *= std
        return values

    def kept_as(self, tensor: str, kind: str) -> str:
        return kind

    def read_quantized(self, source: Source, kind: str) -> dict[str, Array] | None:
        return None

    def unread(self, tensors: Iterable[str]) -> list[str]:
        return []
