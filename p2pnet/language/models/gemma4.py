"""Gemma 4 as a network. Sans-I/O.

Besides the hidden state, a layer may need the token embeddings and an earlier layer's keys and
values. These are concatenated to the hidden state, so that the layers form a chain and a host
computes all its layers in one stage.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import product
from typing import Any

from p2pnet.errors import SpecError
from p2pnet.language.models.architecture import Design, NetworkBuilder, Source
from p2pnet.language.models.config_json import Config
from p2pnet.language.models.experts import add_experts, expert_places
from p2pnet.language.models.positions import FULL, SLIDING, layer_kinds, rope_settings

_HIDDEN, _EMBEDDED = "hidden", "embedded"
_PER_LAYER = ("head_dim", "num_key_value_heads")  # settings that may differ between layers


def gemma4(config: Config, context: int) -> Design:
    """Like Gemma 3; some sizes add per-layer embeddings, shared keys and values, or MoE."""
    if config.get("use_bidirectional_attention") == "all":
        raise SpecError("use_bidirectional_attention=all is not supported")
    model = _Model(config)
    model.embedding("embed_tokens", config.whole("vocab_size"), "tokens")
    last = model.add(_EMBEDDED, "Scale", {"factor": model.width**0.5})
    for number in range(len(model.kinds)):
        last = model.layer(number, last)
    model.group = "ends"
    model.norm("norm", last)
    model.lm_head("embed_tokens", may_cap=True)
    spec = model.spec(model.longest, context)
    return Design(spec, model.sources, tuple(model.unused), fixed=tuple(model.fixed))


class _Model(NetworkBuilder):
    """Builds Gemma 4's layers."""

    def __init__(self, config: Config) -> None:
        eps = config.number("rms_norm_eps", 1e-6)
        super().__init__(config, config.whole("hidden_size"), eps, prefix="model.")
        self.longest = config.whole("max_position_embeddings")
        self.unused: list[str] = []
        self.fixed: list[str] = []
        self._activation = config.activation("hidden_activation")
        self._per_layer = config.whole("hidden_size_per_layer_input", 0, least=0)
        layers = config.whole("num_hidden_layers")
        self.kinds = [*layer_kinds(config, layers, (SLIDING, FULL))[:-1], FULL]
        self._first_shared = layers - config.whole("num_kv_shared_layers", 0, least=0)
        if set(self.kinds[: max(self._first_shared, 0)]) != set(self.kinds):
            raise SpecError(
                "layers of this model take keys and values from another model "
                "(num_kv_shared_layers), which is not supported: import that one"
            )
        self._carried: dict[str, int] = {}  # the widths of the previous output's parts

    def _weighted(self, id: str, size: int) -> str:
        self.sources[f"{id}.weight"] = Source(f"model.{id}")
        return self.add(id, "Weighted", {"function": "mul", "shape": [size]})

    def layer(self, number: int, last: str) -> str:
        """Adds a layer after the node `last`; returns the layer's last node."""
        at = self.group = f"layers.{number}"
        values = self._split_input(at, last)
        x = values[_HIDDEN]
        self._attention(number, values)
        x = self.add(f"{at}.attended", "Add", {}, x, self.norm(f"{at}.post_attention_layernorm"))
        self._feed_forward(number, x)
        x = self.add(f"{at}.fed", "Add", {}, x, self.norm(f"{at}.post_feedforward_layernorm"))
        if self._per_layer:
            self._per_layer_input(number, x, values[_EMBEDDED])
        values[_HIDDEN] = self._weighted(f"{at}.layer_scalar", 1)
        self.fixed.append(values[_HIDDEN])
        return self._concat_output(number, values)

    def _split_input(self, at: str, last: str) -> dict[str, str]:
        """Splits the previous layer's output; returns the nodes of its parts by name."""
        if len(self._carried) < 2:
            return {_HIDDEN: last, _EMBEDDED: _EMBEDDED}
        whole, start, values = self.add(f"{at}.input", "Identity", {}, last), 0, {}
        for name, length in self._carried.items():
            part = {"dim": -1, "start": start, "length": length}
            values[name] = self.add(f"{at}.input.{name}", "Narrow", part, whole)
            start += length
        return values

    def _concat_output(self, number: int, values: Mapping[str, str]) -> str:
        """Concatenates the values that later layers need."""
        self._carried = {_HIDDEN: self.width}
        if self._per_layer and number + 1 < len(self.kinds):
            self._carried[_EMBEDDED] = self.width
        for kind in (SLIDING, FULL):
            source = self._kv_layer(kind)
            if source <= number and kind in self.kinds[max(number + 1, self._first_shared) :]:
                heads = self._heads(source)
                self._carried[kind] = 2 * heads["num_kv_heads"] * heads["head_dim"]
        if len(self._carried) == 1:
            return values[_HIDDEN]
        parts = (values[name] for name in self._carried)
        return self.add(f"layers.{number}.output", "Concat", {"dim": -1}, *parts)

    def _kv_layer(self, kind: str) -> int:
        """The layer whose keys and values are shared by later layers of this type."""
        own = enumerate(self.kinds[: self._first_shared])
        return max((number for number, other in own if other == kind), default=0)

    def _heads(self, number: int) -> dict[str, int]:
        """A layer's KV heads. Full attention has larger and often fewer ones."""
        config = self.config
        own: dict[str, Any] = {}
        if "per_layer_config" in config.given:
            layers = config.mapping("per_layer_config")
            keys = (key for key in layers if str(key).isdecimal() and int(key) == number)
            own = dict(Config(layers, config.family).mapping(next(keys, "")))
        elif self.kinds[number] == FULL:
            own = {"head_dim": config.whole("global_head_dim")}
            if config.get("attention_k_eq_v") and config.get("num_global_key_value_heads"):
                own["num_key_value_heads"] = config.get("num_global_key_value_heads")
        if others := sorted(own.keys() - _PER_LAYER):
            raise SpecError(f"layers that differ in {others[0]} are not supported")
        layer = Config({**config.given, **own}, config.family)
        return {
            "head_dim": layer.whole("head_dim"),
            "num_kv_heads": layer.whole("num_key_value_heads"),
        }

    def _attention(self, number: int, values: dict[str, str]) -> None:
        config, kind, at = self.config, self.kinds[number], f"layers.{number}.self_attn"
        x = self.norm(f"layers.{number}.input_layernorm", values[_HIDDEN])
        bias = bool(config.get("attention_bias", False))
        both = {"embed_dim": self.width, **self._heads(number), "bias": bias, "eps": self.eps}
        names = [*map(".".join, product(("k_proj", "v_proj", "k_norm"), ("weight", "bias")))]
        if number < self._first_shared:
            k_eq_v = kind == FULL and bool(config.get("attention_k_eq_v"))
            values[kind] = self.add(f"{at}.kv", "KVProjection", {**both, "k_eq_v": k_eq_v}, x)
            self.sources |= {f"{at}.kv.{name}": Source(f"model.{at}.{name}") for name in names}
        else:  # published checkpoints have them, and transformers ignores them too
            self.unused += [f"model.{at}.{name}" for name in names]
        given = Config(config.mapping("rope_parameters"), config.family).mapping(kind)
        positions = rope_settings(config, self.longest, given, 1e4 if kind == SLIDING else 1e6)
        window = config.whole("sliding_window") if kind == SLIDING else 0
        own = {"num_heads": config.whole("num_attention_heads"), "window": window, **positions}
        self.add(at, "SharedKVAttention", both | own, x, values[kind])

    def _feed_forward(self, number: int, x: str) -> None:
        config, at = self.config, f"layers.{number}"
        double = bool(config.get("use_double_wide_mlp")) and number >= self._first_shared
        common = {"in_features": self.width, "activation": self._activation}
        hidden = config.whole("intermediate_size") * (1 + double)
        self.norm(f"{at}.pre_feedforward_layernorm", x)
        self.add(f"{at}.mlp", "GatedMLP", {**common, "hidden": hidden})
        if not config.get("enable_moe_block"):
            return
        dense = self.norm(f"{at}.post_feedforward_layernorm_1")
        experts, top = config.whole("num_experts"), config.whole("top_k_experts")
        self.norm(f"{at}.router.norm", x)
        self.sources[f"{at}.router.norm.weight"] = Source(f"model.{at}.router.scale")
        self.add(f"{at}.router.scaled", "Scale", {"factor": self.width**-0.5})
        router = {"in_features": self.width, "experts": experts, "top": top}
        self.add(f"{at}.router.proj", "Router", router)
        shares = self._weighted(f"{at}.router.per_expert_scale", experts)
        taken = self.norm(f"{at}.pre_feedforward_layernorm_2", x)
        hidden = config.whole("moe_intermediate_size")
        parts = add_experts(self, at, {**common, "hidden": hidden, "top": top}, taken, shares)
        self.add(f"{at}.routed", "Add" if parts[1:] else "Identity", {}, *parts)
        routed = self.norm(f"{at}.post_feedforward_layernorm_2")
        self.add(f"{at}.mixed", "Add", {}, dense, routed)
        joined, down = (f"model.{at}.experts.{name}" for name in ("gate_up_proj", "down_proj"))
        for node, expert in expert_places(config, at):
            self.sources[f"{node}.gate_proj.weight"] = Source(joined, begin=0, part=expert)
            self.sources[f"{node}.up_proj.weight"] = Source(joined, begin=hidden, part=expert)
            self.sources[f"{node}.down_proj.weight"] = Source(down, part=expert)

    def _per_layer_input(self, number: int, x: str, embedded: str) -> None:
        """Adds per-layer embeddings. Each layer gets a slice: the tables exceed a host's memory."""
        at, size = f"layers.{number}", self._per_layer
        projection = f"per_layer_model_projection.{number}"
        table = f"embed_tokens_per_layer.{number}"
        norm = f"per_layer_projection_norm.{number}"
        begin = number * size
        self.sources |= {
            f"{projection}.weight": Source("model.per_layer_model_projection.weight", begin=begin),
            f"{norm}.weight": Source("model.per_layer_projection_norm.weight"),
            f"{table}.table.weight": Source(
                "model.embed_tokens_per_layer.weight", columns=range(begin, begin + size)
            ),
        }
        self.linear(projection, self.width, size, embedded)
        self.add(f"{at}.projected", "Scale", {"factor": self.width**-0.5})
        self.fixed.append(self.norm(norm, width=size))
        vocab_size = self.config.whole("vocab_size_per_layer_input")
        rows = {"num_embeddings": vocab_size, "embedding_dim": size, "factor": size**0.5}
        self.add(table, "TokenEmbedding", rows, norm, "tokens")
        own = self.add(f"{at}.per_layer_input", "Scale", {"factor": 2**-0.5})
        self.linear(f"{at}.per_layer_input_gate", self.width, size, x)
        gate = self.activation(f"{at}.per_layer_act", self._activation)
        self.add(f"{at}.per_layer_gated", "Mul", {}, gate, own)
        self.linear(f"{at}.per_layer_projection", size, self.width)
        self.add(
            f"{at}.per_layer_added", "Add", {}, x, self.norm(f"{at}.post_per_layer_input_norm")
        )
