"""The closed catalogue of layer types, named as in torch.nn. Does not import torch.

Peers run only these types, never code from the network (architecture.md, D9). Shapes are for one
sample, without torch's batch dimension 0. FLOPs count additions and multiplications as one each;
those of elementwise layers are rough, as they only guide placement.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from p2pnet.errors import SpecError
from p2pnet.graph.catalogue import (
    convolutions,
    functions,
    kinds,
    mixture_of_experts,
    operator_graphs,
    sequences,
    shapes,
    shared_kv,
)
from p2pnet.graph.catalogue.config import (
    DIMS_MAX,
    LENGTH_MAX,
    choice,
    factor,
    flag,
    indices,
    integer,
    integers,
    lengths,
    number,
    numbers,
    pair,
    text,
    uid,
)
from p2pnet.graph.catalogue.kinds import Component
from p2pnet.graph.catalogue.losses_and_optimizers import CLASS_DIM, SMOOTHING, nearest
from p2pnet.graph.catalogue.operator_graphs import INPUTS_MAX, OPERATOR_GRAPH

TIED_HOME = "Embedding"  # whose weight a tied node shares
LOCAL_HEAD = "LocalHead"  # a block's own loss, which takes "y" like the network's loss
ADAPTER = "Adapter"  # LoRA: supplies low-rank updates of another node's weights
HIVEMIND = "hivemind"  # an external system, whose experts are called through a gateway
SOFT_CAP = "SoftCap"  # cap * tanh(x / cap), for logits
_ANY_DTYPE = ("float32", "int64")
_POSITIONS = (
    integer("window", 0, default=0),  # tokens; 0: all
    choice("rope", *sequences.ROPES),
    number("theta", 10_000.0, above_zero=True),
    numbers("rope_scaling", sequences.ROPE_SCALING_MAX),
)
_ATTENTION = (
    integer("embed_dim"),
    integer("num_heads"),
    kinds.probability("dropout", 0.0),
    flag("bias", True),
    flag("causal", False),
    flag("need_weights", False),  # changes the arithmetic, as in torch
)
_SOFTMAX = Component(
    keys=(kinds.dim("dim", -1),), shape=shapes.any_axis, flops=shapes.per_element(5)
)
_ELEMENTWISE = Component(
    inputs=2, optional_inputs=INPUTS_MAX - 2, shape=shapes.all_alike, flops=shapes.one_by_one
)
_KV = (
    integer("embed_dim"),
    integer("num_kv_heads"),
    integer("head_dim"),
    flag("bias", False),
    number("eps", 1e-6, above_zero=True),
)

COMPONENTS: dict[str, Component] = {
    "Linear": Component(
        keys=(integer("in_features"), integer("out_features"), flag("bias", True)),
        shape=shapes.adapted(shapes.linear_shape, shapes.linear_params),
        params=shapes.linear_params,
        adapted=True,
        packed=True,
        flops=shapes.linear_flops,
    ),
    "LayerNorm": Component(
        keys=(
            lengths("normalized_shape"),
            kinds.EPS,
            flag("elementwise_affine", True),
            flag("bias", True),
        ),
        shape=shapes.ends_in_shape,
        params=shapes.layer_norm_params,
        flops=shapes.per_element(8),
    ),
    "RMSNorm": Component(
        # torch's eps=None is float32's epsilon
        keys=(
            lengths("normalized_shape"),
            number("eps", 2.0**-23, above_zero=True),
            flag("elementwise_affine", True),
        ),
        shape=shapes.ends_in_shape,
        params=shapes.rms_norm_params,
        saved=shapes.input_size,
        flops=shapes.per_element(6),
    ),
    "BatchNorm1d": kinds.batch_norm(1, 2),
    "BatchNorm2d": kinds.batch_norm(3),
    "Flatten": kinds.rearranging(
        shapes.flatten_shape, kinds.dim("start_dim", 1), kinds.dim("end_dim", -1)
    ),
    "ReLU": Component(),
    "GELU": kinds.activation(choice("approximate", "none", "tanh"), flops=10),
    "SiLU": kinds.activation(flops=5),
    "Tanh": kinds.activation(flops=6),
    SOFT_CAP: kinds.activation(number("cap", 30.0, above_zero=True), flops=8),
    "Sigmoid": kinds.activation(flops=4),
    # torch's own default for dim is a deprecated guess
    "Softmax": _SOFTMAX,
    "LogSoftmax": _SOFTMAX,
    "LeakyReLU": kinds.activation(number("negative_slope", 0.01)),
    "ELU": kinds.activation(number("alpha", 1.0), flops=5),
    "SELU": kinds.activation(flops=5),
    "ReLU6": kinds.activation(),
    "Hardswish": kinds.activation(flops=4),
    "Hardsigmoid": kinds.activation(),
    "Hardtanh": kinds.activation(factor("min_val", -1.0), factor("max_val", 1.0)),
    "Softplus": kinds.activation(number("beta", 1.0), number("threshold", 20.0), flops=6),
    "Mish": kinds.activation(flops=10),
    "LogSigmoid": kinds.activation(flops=5),
    "PReLU": Component(
        keys=(integer("num_parameters", default=1), number("init", 0.25)),
        shape=shapes.prelu_shape,
        params=shapes.prelu_params,
    ),
    "GroupNorm": Component(
        keys=(integer("num_groups"), integer("num_channels"), kinds.EPS, flag("affine", True)),
        shape=shapes.group_norm_shape,
        params=partial(shapes.affine_params, "num_channels"),
        flops=shapes.per_element(8),
    ),
    "Dropout": Component(keys=(kinds.probability("p", 0.5),), saved=shapes.input_size),
    "StochasticDepth": Component(keys=(kinds.probability("p", 0.5),), saved=shapes.input_size),
    "Identity": Component(flops=shapes.per_element(0)),
    "Add": replace(_ELEMENTWISE, backward=0),
    "Mul": replace(_ELEMENTWISE, backward=2),
    "Concat": Component(
        keys=(kinds.dim("dim", 1),),
        inputs=2,
        optional_inputs=INPUTS_MAX - 2,
        shape=shapes.concat_shape,
        flops=shapes.per_element(0),
    ),
    "Scale": Component(keys=(factor("factor"),)),
    # see `p2pnet.graph.catalogue.functions`
    "Function": Component(
        keys=(
            choice("function", *functions.FUNCTIONS),
            numbers("values", 3, any_sign=True),
            integer("dim", -DIMS_MAX, DIMS_MAX, default=0),  # 0: it takes none
        ),
        optional_inputs=2,
        shape=functions.function_shape,
        saved=shapes.input_size,
        dtypes=_ANY_DTYPE,
        flops=functions.function_flops,
        backward=2,
    ),
    OPERATOR_GRAPH: Component(
        keys=(operator_graphs.PROGRAM_KEY,),
        optional_inputs=INPUTS_MAX - 1,
        dtypes=_ANY_DTYPE,
        shape=operator_graphs.output_shape,
        params=operator_graphs.parameters,
        buffers=operator_graphs.buffers,
        saved=operator_graphs.saved_values,
        scratch=operator_graphs.scratch_bytes,
        flops=operator_graphs.sample_flops,
    ),
    "Compare": Component(
        keys=(choice("function", *functions.COMPARISONS), factor("value", 0.0)),
        dtypes=_ANY_DTYPE,
        stops_gradient=True,
    ),
    # bare parameters: returned as they are for each sample, or combined with the input
    "Parameter": Component(
        keys=kinds.OWN_WEIGHT,
        shape=functions.parameter_shape,
        params=functions.parameter_params,
        dtypes=_ANY_DTYPE,
        stops_gradient=True,
        backward=1,
    ),
    "Weighted": Component(
        keys=(choice("function", *functions.USES), *kinds.OWN_WEIGHT),
        shape=functions.weighted_shape,
        params=functions.parameter_params,
    ),
    "Constant": Component(
        keys=(lengths("shape", default=()), text("data", functions.DATA_CHARS_MAX)),
        shape=functions.constant_shape,
        dtypes=_ANY_DTYPE,
        stops_gradient=True,
    ),
    "Lookup": Component(
        keys=kinds.EMBEDDING,
        shape=sequences.embedding_shape,
        params=sequences.embedding_params,
        dtypes=_ANY_DTYPE,
        stops_gradient=True,
    ),
    "Mean": Component(
        keys=(integers("dim", -DIMS_MAX, DIMS_MAX), flag("keepdim", False)),
        shape=shapes.mean_shape,
        flops=shapes.every_input,
    ),
    "Transpose": kinds.rearranging(shapes.transpose_shape, kinds.dim("dim0"), kinds.dim("dim1")),
    "Permute": kinds.rearranging(shapes.permute_shape, integers("dims", 0, DIMS_MAX)),
    "Reshape": kinds.rearranging(shapes.reshape_shape, integers("shape", -1, LENGTH_MAX)),
    "Narrow": kinds.rearranging(
        shapes.narrow_shape, kinds.dim("dim"), integer("start", 0), integer("length")
    ),
    "Conv1d": kinds.conv(1),
    "Conv2d": kinds.conv(2),
    "ConvTranspose2d": Component(
        keys=(*kinds.conv_keys(2), pair("output_padding", 0, default=0)),
        shape=convolutions.transposed_shape,
        params=convolutions.transposed_params,
        flops=convolutions.transposed_flops,
    ),
    "MaxPool1d": kinds.max_pool(1),
    "MaxPool2d": kinds.max_pool(2),
    "AvgPool1d": kinds.avg_pool(1),
    "AvgPool2d": kinds.avg_pool(2),
    "AdaptiveAvgPool1d": kinds.adaptive(1),
    "AdaptiveAvgPool2d": kinds.adaptive(2),
    "AdaptiveMaxPool2d": kinds.adaptive(2),
    "Upsample": Component(
        # `size` or `scale_factor`: one for all sides, or one for each
        keys=(
            lengths("size", default=()),
            numbers("scale_factor", 2),
            choice("mode", "nearest", "nearest-exact", "linear", "bilinear", "bicubic"),
            flag("align_corners", False),
        ),
        shape=convolutions.upsampled_shape,
        flops=shapes.per_element(4),
    ),
    "LSTM": kinds.recurrent(4),
    "GRU": kinds.recurrent(3),
    TIED_HOME: Component(
        keys=kinds.EMBEDDING,
        dtypes=("int64",),
        shape=sequences.embedding_shape,
        params=sequences.embedding_params,
        packed=True,
    ),
    "TiedLinear": Component(
        # `kept_as`: whether it is a module of the torch model
        keys=(choice("kept_as", "module", "function"),),
        tied=True,
        shape=sequences.tied_shape,
        flops=sequences.tied_flops,
        backward=2,
    ),
    "PositionalEmbedding": Component(
        # `kept_as`: its form in the torch model, needed only for export
        keys=(
            integer("num_embeddings"),
            integer("embedding_dim"),
            choice("kept_as", "embedding", "parameter", "batched parameter"),
        ),
        shape=sequences.positional_shape,
        params=sequences.embedding_params,
        backward=1,
    ),
    "TokenEmbedding": Component(
        # adds `factor` times the embeddings of its second input, the tokens, to its first
        keys=(integer("num_embeddings"), integer("embedding_dim"), factor("factor", 1.0)),
        inputs=2,
        shape=sequences.token_embedding_shape,
        params=sequences.token_embedding_params,
        dtypes=_ANY_DTYPE,
        packed=True,
        flops=shapes.per_element(2),
        backward=1,
    ),
    "MultiheadAttention": Component(
        keys=_ATTENTION,
        shape=shapes.adapted(sequences.attention_shape, sequences.attention_params),
        params=sequences.attention_params,
        adapted=True,
        saved=sequences.attention_saved,
        cached=sequences.attention_cached,
        flops=sequences.attention_flops,
    ),
    "MaskedAttention": Component(
        # the same, with a key padding mask as its second input
        keys=_ATTENTION,
        inputs=2,
        shape=sequences.masked_shape,
        params=sequences.attention_params,
        saved=sequences.attention_saved,
        flops=sequences.attention_flops,
    ),
    "ScaledDotProductAttention": Component(
        # `scale` 0 is torch's default; `mask` is how an optional fourth input is applied
        keys=(
            flag("causal", False),
            kinds.probability("dropout", 0.0),
            number("scale", 0.0),
            choice("mask", "where", "add"),
        ),
        inputs=3,
        optional_inputs=1,
        shape=sequences.product_shape,
        saved=sequences.product_saved,
        flops=sequences.product_flops,
        backward=2,
    ),
    "RotaryAttention": Component(
        # causal unless `ahead`; `rope` and `rope_scaling`: see
        # `p2pnet.compute.rope.frequencies`
        keys=(
            integer("embed_dim"),
            integer("num_heads"),
            integer("num_kv_heads", as_key="num_heads"),
            integer("head_dim"),
            flag("bias", False),
            flag("out_bias", False),
            flag("qk_norm", False),
            number("eps", 1e-6, above_zero=True),
            *_POSITIONS,
            integer("turned", 0, default=0),  # rotated values per head (partial RoPE); 0: all
            flag("gated", False),
            flag("sinks", False),
            flag("ahead", False),  # bidirectional attention
            integer("distances", 0, default=0),  # relative position buckets per head, with `ahead`
        ),
        shape=shapes.adapted(sequences.rotary_shape, sequences.rotary_params),
        params=sequences.rotary_params,
        adapted=True,
        packed=True,
        saved=sequences.rotary_saved,
        cached=sequences.rotary_cached,
        flops=sequences.rotary_flops,
    ),
    "KVProjection": Component(
        keys=(*_KV, flag("k_eq_v", False)),  # one linear layer for both
        shape=shapes.adapted(shared_kv.projection_shape, shared_kv.projection_params),
        params=shared_kv.projection_params,
        adapted=True,
        packed=True,
        saved=shared_kv.projection_saved,
        flops=shared_kv.projection_flops,
    ),
    "SharedKVAttention": Component(
        # causal; the second input is the output of a KVProjection
        keys=(*_KV, integer("num_heads"), *_POSITIONS),
        inputs=2,
        shape=shared_kv.attention_shape,
        params=shared_kv.attention_params,
        adapted=True,
        packed=True,
        saved=sequences.rotary_saved,
        cached=shared_kv.kv_width,
        flops=shared_kv.attention_flops,
    ),
    "GatedDeltaNet": Component(
        keys=(
            integer("embed_dim"),
            integer("num_heads"),
            integer("num_key_heads", as_key="num_heads"),
            integer("key_dim"),
            integer("value_dim"),
            integer("kernel_size", default=4),
            number("eps", 1e-6, above_zero=True),
        ),
        shape=shapes.adapted(sequences.delta_shape, sequences.delta_params),
        params=sequences.delta_params,
        adapted=True,
        packed=True,
        saved=sequences.delta_saved,
        state=sequences.delta_state,
        flops=sequences.delta_flops,
    ),
    "ShortConv": Component(
        keys=(integer("embed_dim"), integer("kernel_size", 2, 64, default=3)),
        shape=shapes.adapted(shapes.sequence_shape, sequences.short_conv_params),
        params=sequences.short_conv_params,
        adapted=True,
        packed=True,
        saved=sequences.short_conv_saved,
        state=sequences.short_conv_state,
        flops=sequences.short_conv_flops,
    ),
    "GatedMLP": Component(
        keys=(
            integer("in_features"),
            integer("hidden"),
            choice("activation", "silu", "gelu", "gelu_tanh"),
            flag("bias", False),
        ),
        shape=shapes.adapted(shapes.feature_shape, sequences.gated_params),
        params=sequences.gated_params,
        adapted=True,
        packed=True,
        saved=sequences.gated_saved,
        flops=sequences.gated_flops,
    ),
    "Router": Component(
        keys=(
            integer("in_features"),
            integer("experts"),
            integer("top"),
            flag("normalised", True),
            flag("bias", False),
        ),
        shape=mixture_of_experts.router_shape,
        params=mixture_of_experts.router_params,
        flops=mixture_of_experts.router_flops,
    ),
    # experts `first` to `first + count - 1`; the second input is the Router's output
    "Experts": Component(
        keys=(
            integer("in_features"),
            integer("hidden"),
            choice("activation", "silu", "gelu", "gelu_tanh", "clamped"),
            integer("first", 0),
            integer("count"),
            integer("top"),
            flag("bias", False),
        ),
        inputs=2,
        shape=mixture_of_experts.experts_shape,
        params=mixture_of_experts.experts_params,
        packed=True,
        saved=mixture_of_experts.experts_saved,
        flops=mixture_of_experts.experts_flops,
    ),
    ADAPTER: Component(
        # `layers`: the inputs and outputs of each linear layer of the node that it adapts;
        # `skipped`: the numbers of those that get no update
        keys=(
            integer("rank"),
            number("alpha", 8.0, above_zero=True),
            integers("layers", 1, LENGTH_MAX, most=16),
            indices("skipped", 8),
        ),
        shape=shapes.adapter_shape,
        params=shapes.adapter_params,
        stops_gradient=True,
        backward=1,
    ),
    "HivemindExpert": Component(
        # `output`: the shape of an output sample, if it is not the input's
        keys=(uid("uid"), lengths("output", default=())),
        shape=shapes.expert_shape,
        neighbour=HIVEMIND,
    ),
    LOCAL_HEAD: Component(
        keys=(
            choice("loss", "CrossEntropyLoss", "MSELoss"),
            choice("over", "all", "last", "picture"),
            integer("in_features"),
            integer("out_features"),
            integer("hidden", 0, default=0),
            SMOOTHING,
            CLASS_DIM,
        ),
        inputs=2,
        shape=shapes.head_shape,
        params=shapes.head_params,
        flops=shapes.head_flops,
    ),
}

# The second entry point of a weight-tied Embedding.
TIED = COMPONENTS["TiedLinear"]


def find_component(where: str, name: str) -> Component:
    """The component `name`; `where` names the node in errors. Raises SpecError if unknown."""
    if name not in COMPONENTS:
        raise SpecError(f"{where} has the unknown type {name!r}: {nearest(name, COMPONENTS)}")
    return COMPONENTS[name]


def neighbour_of(type: str) -> str:
    """The external system that computes a layer type, or "" if its host does."""
    return COMPONENTS[type].neighbour if type in COMPONENTS else ""


def needs_gateway(neighbour: str) -> str:
    """Describes, for messages, what a node computed by an external system requires of its host."""
    return (
        f"needs a peer with a gateway to {neighbour} beside it "
        f"(run `p2pnet gateway {neighbour}` there)"
    )
