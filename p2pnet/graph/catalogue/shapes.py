"""The catalogue's formulas for shapes, parameters and FLOPs of components.

Shape rules raise ShapeError. Shapes are for one sample, without torch's dimension 0, the
batch: so torch's dimension 1 has index 0 here.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from p2pnet.graph.catalogue.config import Config

Shape = tuple[int, ...]
Shapes = tuple[Shape, ...]


class ShapeError(Exception):
    """The inputs of a layer have the wrong shape; the message says what was expected."""


def show(shape: Shape) -> str:
    """A shape for display: "[3, 64]"."""
    return str(list(shape))


def as_int(value: object) -> int:
    assert isinstance(value, int)  # `config.fill` has checked it
    return value


def as_shape(value: object) -> Shape:
    assert isinstance(value, tuple)
    return value


def axis(config: Config, key: str, dims: int) -> int:
    """The index of a sample's dimension for a config key, which counts like torch."""
    return _axis(f"{key}={config[key]}", as_int(config[key]), dims)


def _axis(what: str, number: int, dims: int) -> int:
    place = number - 1 if number > 0 else number + dims
    if not number or not 0 <= place < dims:
        raise ShapeError(f"a sample with dimension {what} (0, the batch, cannot be used)")
    return place


# --- any shape ----------------------------------------------------------------


def same(config: Config, inputs: Shapes) -> Shape:
    return inputs[0]


def no_params(config: Config) -> dict[str, Shape]:
    return {}


def input_size(config: Config, inputs: Shapes) -> int:
    return math.prod(inputs[0])


def output_size(config: Config, inputs: Shapes, output: Shape) -> int:
    return math.prod(output)


def per_element(cost: int) -> Callable[[Config, Shapes, Shape], int]:
    return lambda config, inputs, output: cost * math.prod(output)


def feature_shape(config: Config, inputs: Shapes) -> Shape:
    """The first input, which must end in `in_features` values."""
    if inputs[0][-1:] != (config["in_features"],):
        raise ShapeError(f"in_features={config['in_features']} values in the last dimension")
    return inputs[0]


def sequence_shape(config: Config, inputs: Shapes) -> Shape:
    """The first input, which must be a sequence of vectors of `embed_dim` values."""
    if inputs[0][1:] != (config["embed_dim"],):
        raise ShapeError(f"a sequence of tokens of embed_dim={config['embed_dim']} values")
    return inputs[0]


def all_alike(config: Config, inputs: Shapes) -> Shape:
    if any(shape != inputs[0] for shape in inputs):
        raise ShapeError("inputs of the same shape")
    return inputs[0]


def one_by_one(config: Config, inputs: Shapes, output: Shape) -> int:
    return (len(inputs) - 1) * math.prod(output)


def every_input(config: Config, inputs: Shapes, output: Shape) -> int:
    return sum(map(math.prod, inputs))


# --- experts of other systems -------------------------------------------------


def expert_shape(config: Config, inputs: Shapes) -> Shape:
    if not inputs[0]:
        raise ShapeError("a sample with at least one dimension")
    return as_shape(config["output"]) or inputs[0]


# --- Linear -------------------------------------------------------------------


def linear_shape(config: Config, inputs: Shapes) -> Shape:
    given, wanted = inputs[0], as_int(config["in_features"])
    if not given or given[-1] != wanted:
        last = "" if len(given) < 2 else " in the last dimension"
        raise ShapeError(f"in_features={wanted} values per sample{last}")
    return (*given[:-1], as_int(config["out_features"]))


def linear_params(config: Config) -> dict[str, Shape]:
    return weight_and_bias(config, as_int(config["out_features"]), as_int(config["in_features"]))


def weight_and_bias(config: Config, rows: int, *columns: int) -> dict[str, Shape]:
    """A weight, and one bias per row if the config asks for it."""
    return {"weight": (rows, *columns)} | ({"bias": (rows,)} if config["bias"] else {})


def sublayer(name: str, rows: int, columns: int, *, bias: object) -> dict[str, Shape]:
    """The parameters of a linear layer inside a component."""
    return {f"{name}.weight": (rows, columns)} | ({f"{name}.bias": (rows,)} if bias else {})


def count(params: Mapping[str, Shape]) -> int:
    """The number of values in these parameters."""
    return sum(map(math.prod, params.values()))


def linear_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    return math.prod(output) * (2 * as_int(config["in_features"]) + bool(config["bias"]))


# --- adapters -----------------------------------------------------------------


def matrices(params: Mapping[str, Shape]) -> dict[str, tuple[int, int]]:
    """The (inputs, outputs) of each linear layer in a component, by the weight's name."""
    return {
        name: (shape[1], shape[0])
        for name, shape in params.items()
        if len(shape) == 2 and name != "distance.weight"  # an Embedding within RotaryAttention
    }


def adapted(
    shape: Callable[[Config, Shapes], Shape], params: Callable[[Config], dict[str, Shape]]
) -> Callable[[Config, Shapes], Shape]:
    """Extends a shape rule to accept the output of an Adapter as a second input."""

    def rule(config: Config, inputs: Shapes) -> Shape:
        if len(inputs) > 1:
            values = sum(map(sum, matrices(params(config)).values()))
            if len(inputs[1]) != 1 or inputs[1][0] % values:
                raise ShapeError(f"as its second input an Adapter with {values} values for a rank")
        return shape(config, inputs[:1])

    return rule


def adapter_shape(config: Config, inputs: Shapes) -> Shape:
    sizes = as_shape(config["layers"])
    if len(sizes) % 2:
        raise ShapeError("layers to have two numbers for each layer")
    if not set(as_shape(config["skipped"])) < set(range(len(sizes) // 2)):
        raise ShapeError("skipped to have the numbers of some of its layers, but not of all")
    return (as_int(config["rank"]) * sum(sizes),)


def updated_layers(config: Config) -> list[int]:
    """The numbers of the layers for which an Adapter has matrices."""
    count = len(as_shape(config["layers"])) // 2
    return [number for number in range(count) if number not in as_shape(config["skipped"])]


def adapter_params(config: Config) -> dict[str, Shape]:
    rank, sizes = as_int(config["rank"]), as_shape(config["layers"])
    down = {f"lora_A.{place}": (rank, sizes[2 * place]) for place in updated_layers(config)}
    up = {f"lora_B.{place}": (sizes[2 * place + 1], rank) for place in updated_layers(config)}
    return {**down, **up}


# --- norms --------------------------------------------------------------------


def ends_in_shape(config: Config, inputs: Shapes) -> Shape:
    wanted = as_shape(config["normalized_shape"])
    if inputs[0][-len(wanted) :] != wanted:
        raise ShapeError(f"a sample that ends in normalized_shape={show(wanted)}")
    return inputs[0]


def layer_norm_params(config: Config) -> dict[str, Shape]:
    shape = as_shape(config["normalized_shape"])
    if not config["elementwise_affine"]:
        return {}
    return {"weight": shape} | ({"bias": shape} if config["bias"] else {})


def rms_norm_params(config: Config) -> dict[str, Shape]:
    return {"weight": as_shape(config["normalized_shape"])} if config["elementwise_affine"] else {}


def batch_norm_shape(dims: tuple[int, ...], config: Config, inputs: Shapes) -> Shape:
    """The rule for samples with one of these numbers of dimensions, channels first."""
    wanted, allowed = as_int(config["num_features"]), " or ".join(map(str, dims))
    if len(inputs[0]) not in dims or inputs[0][0] != wanted:
        raise ShapeError(f"num_features={wanted} channels in the first of {allowed} dimensions")
    return inputs[0]


def affine_params(channels_key: str, config: Config) -> dict[str, Shape]:
    """The per-channel scale and shift of a BatchNorm or GroupNorm."""
    shape = (as_int(config[channels_key]),)
    return {"weight": shape, "bias": shape} if config["affine"] else {}


def batch_norm_buffers(config: Config) -> dict[str, tuple[Shape, str]]:
    shape = (as_int(config["num_features"]),)
    return {
        "running_mean": (shape, "float32"),
        "running_var": (shape, "float32"),
        "num_batches_tracked": ((), "int64"),
    }


def group_norm_shape(config: Config, inputs: Shapes) -> Shape:
    channels, groups = as_int(config["num_channels"]), as_int(config["num_groups"])
    if not inputs[0] or inputs[0][0] != channels or channels % groups:
        raise ShapeError(f"num_channels={channels} channels first, a multiple of num_groups")
    return inputs[0]


def prelu_params(config: Config) -> dict[str, Shape]:
    return {"weight": (as_int(config["num_parameters"]),)}


def prelu_shape(config: Config, inputs: Shapes) -> Shape:
    wanted = as_int(config["num_parameters"])
    if wanted > 1 and inputs[0][:1] != (wanted,):
        raise ShapeError(f"num_parameters={wanted} channels")
    return inputs[0]


# --- reshaping ----------------------------------------------------------------


def flatten_shape(config: Config, inputs: Shapes) -> Shape:
    given = inputs[0]
    start, end = (axis(config, key, len(given)) for key in ("start_dim", "end_dim"))
    if start > end:
        raise ShapeError("start_dim to come no later than end_dim")
    return (*given[:start], math.prod(given[start : end + 1]), *given[end + 1 :])


def any_axis(config: Config, inputs: Shapes) -> Shape:
    axis(config, "dim", len(inputs[0]))
    return inputs[0]


def concat_shape(config: Config, inputs: Shapes) -> Shape:
    first = inputs[0]
    place = axis(config, "dim", len(first))
    around = {(len(shape), shape[:place], shape[place + 1 :]) for shape in inputs}
    if len(around) > 1:
        raise ShapeError(f"inputs that differ only in dimension dim={config['dim']}")
    return (*first[:place], sum(shape[place] for shape in inputs), *first[place + 1 :])


def transpose_shape(config: Config, inputs: Shapes) -> Shape:
    shape = list(inputs[0])
    one, other = (axis(config, key, len(shape)) for key in ("dim0", "dim1"))
    shape[one], shape[other] = shape[other], shape[one]
    return tuple(shape)


def permute_shape(config: Config, inputs: Shapes) -> Shape:
    given, dims = inputs[0], as_shape(config["dims"])
    if dims[0] != 0 or sorted(dims) != list(range(len(given) + 1)):
        raise ShapeError(f"the dims 0 to {len(given)}, each once and 0, the batch, first")
    return tuple(given[dim - 1] for dim in dims[1:])


def reshape_shape(config: Config, inputs: Shapes) -> Shape:
    """0 keeps the input's length in that dimension; one -1 is inferred."""
    given, wanted = inputs[0], as_shape(config["shape"])
    if any(length == 0 and place >= len(given) for place, length in enumerate(wanted)):
        raise ShapeError(f"a dimension for each 0 of shape={show(wanted)}")
    shape = [given[place] if length == 0 else length for place, length in enumerate(wanted)]
    known = math.prod(length for length in shape if length != -1)
    total = math.prod(given)
    if shape.count(-1) > 1 or (total % known if -1 in shape else total != known):
        raise ShapeError(f"as many values as shape={show(wanted)} has")
    return tuple(total // known if length == -1 else length for length in shape)


def narrow_shape(config: Config, inputs: Shapes) -> Shape:
    given = inputs[0]
    place = axis(config, "dim", len(given))
    start, length = as_int(config["start"]), as_int(config["length"])
    if start + length > given[place]:
        raise ShapeError(f"at least {start + length} in dimension dim={config['dim']}")
    return (*given[:place], length, *given[place + 1 :])


def mean_shape(config: Config, inputs: Shapes) -> Shape:
    given, dims = inputs[0], as_shape(config["dim"])
    places = [_axis(f"{dim}", dim, len(given)) for dim in dims]
    if len(set(places)) < len(places):
        raise ShapeError("each dimension once in dim")
    if config["keepdim"]:
        return tuple(1 if place in places else length for place, length in enumerate(given))
    return tuple(length for place, length in enumerate(given) if place not in places)


# --- heads of blocks ----------------------------------------------------------


HEAD_POOL = 2  # images are pooled to at most 2 x 2


def head_features(config: Config, given: Shape) -> Shape:
    """The shape of the input of a head's layers."""
    if config["over"] == "all":
        return (math.prod(given),)
    if config["over"] == "picture":
        if len(given) != 3:
            raise ShapeError("channels with a height and a width")
        return (given[0] * min(HEAD_POOL, given[1]) * min(HEAD_POOL, given[2]),)
    if not given:
        raise ShapeError("more than a single number per sample")
    return given


def head_shape(config: Config, inputs: Shapes) -> Shape:
    given, target = inputs
    features, outputs = head_features(config, given), as_int(config["out_features"])
    if features[-1] != config["in_features"]:
        raise ShapeError(f"in_features={config['in_features']} values of a sample")
    prediction = (*features[:-1], outputs)
    if config["loss"] == "CrossEntropyLoss":
        fits = target == (prediction[:-1] if config["class_dim"] == -1 else prediction[1:])
    else:
        fits = math.prod(target) == math.prod(prediction)
    if not fits:
        raise ShapeError(f"a target for predictions of {show(prediction)}")
    return ()


def head_params(config: Config) -> dict[str, Shape]:
    n_in, hidden = as_int(config["in_features"]), as_int(config["hidden"])
    params: dict[str, Shape] = {"norm.weight": (n_in,), "norm.bias": (n_in,)}
    if hidden:
        params |= sublayer("hidden", hidden, n_in, bias=True)
    return params | sublayer("out", as_int(config["out_features"]), hidden or n_in, bias=True)


def head_flops(config: Config, inputs: Shapes, output: Shape) -> int:
    rows = math.prod(head_features(config, inputs[0])[:-1])
    return 2 * rows * count(head_params(config))


# --- losses: the target's shape and dtype for a prediction --------------------


def class_target(config: Config, prediction: Shape) -> tuple[Shape, str]:
    if not prediction:
        raise ShapeError("a prediction with one value per class")
    if config["class_dim"] == -1:
        return prediction[:-1], "int64"
    return prediction[1:], "int64"  # torch: [N, classes, d1, ...] against [N, d1, ...]


def same_target(config: Config, prediction: Shape) -> tuple[Shape, str]:
    return prediction, "float32"
