"""The closed list of ATen operators that an operator graph may call, as `name.overload`.

None touches files, strides or uninitialized memory, and the shape of each result follows from the
shapes of its arguments. Every kernel checks its indices, which is why `ctc_loss` and
`embedding_bag` are missing. Adding an operator raises the protocol version, like a new layer type.
"""

from __future__ import annotations

ITEM = "getitem"  # not of ATen: picks one of an operator's several results


def _named(names: str) -> frozenset[str]:
    return frozenset(name if "." in name else f"{name}.default" for name in names.split())


_ARITHMETIC = _named("""
    abs absolute acos acosh add.Tensor add.Scalar addcdiv addcmul angle asin asinh atan atan2 atanh
    ceil clamp clamp.Tensor clamp_max clamp_max.Tensor clamp_min clamp_min.Tensor clip clip.Tensor
    complex conj copysign.Tensor cos cosh deg2rad digamma div.Tensor div.Scalar div.Tensor_mode
    divide.Tensor erf erfc erfinv exp exp2 expm1 floor floor_divide fmod.Scalar fmod.Tensor frac
    hypot imag lerp.Scalar lerp.Tensor lgamma log log10 log1p log2 logaddexp logit max.other maximum
    min.other minimum mul.Tensor mul.Scalar multiply.Tensor nan_to_num neg negative polar pow.Scalar
    pow.Tensor_Scalar pow.Tensor_Tensor rad2deg real reciprocal remainder.Scalar remainder.Tensor
    round rsqrt rsub.Scalar rsub.Tensor sgn sign sin sinc sinh special_expit sqrt square sub.Tensor
    sub.Scalar subtract.Tensor tan true_divide.Tensor trunc view_as_complex view_as_real
    xlogy.Tensor
""")
_LOGIC = _named("""
    __and__.Tensor __or__.Tensor __xor__.Tensor all all.dim any any.dim bitwise_and.Tensor
    bitwise_not bitwise_or.Tensor eq.Scalar eq.Tensor ge.Scalar ge.Tensor gt.Scalar gt.Tensor
    isfinite isinf isnan le.Scalar le.Tensor logical_and logical_not logical_or logical_xor
    lt.Scalar lt.Tensor masked_fill.Scalar masked_fill.Tensor ne.Scalar ne.Tensor tril triu
    where.self where.Scalar where.ScalarOther where.ScalarSelf
""")
_ACTIVATIONS = _named("""
    celu elu gelu glu hardshrink hardsigmoid hardswish hardtanh leaky_relu log_sigmoid
    log_softmax.int mish prelu relu relu6 selu sigmoid silu softmax.int softplus softshrink tanh
    threshold
""")
_REDUCTIONS = _named("""
    amax amin argmax argmin argsort cosine_similarity diff frobenius_norm.dim linalg_norm
    linalg_vector_norm logsumexp max max.dim mean mean.dim min min.dim nanmean nansum norm.Scalar
    norm.ScalarOpt_dim pairwise_distance prod prod.dim_int sort std std.correction std.dim
    std_mean.correction std_mean.dim sum sum.dim_IntList topk trace var var.correction var.dim
    var_mean.correction var_mean.dim
""")
_PRODUCTS = _named("""
    addmm baddbmm bilinear bmm cdist conv1d conv1d.padding conv2d conv2d.padding conv3d
    conv3d.padding conv_transpose1d conv_transpose2d.input conv_transpose3d.input dot einsum
    fft_fft fft_fft2 fft_fftn fft_ifft fft_ifft2 fft_ifftn fft_irfft fft_irfft2 fft_irfftn fft_rfft
    fft_rfft2 fft_rfftn gru.input gru_cell linalg_cross linear lstm.input lstm_cell matmul mm mv
    outer rnn_relu.input rnn_relu_cell rnn_tanh.input rnn_tanh_cell scaled_dot_product_attention
    tensordot vdot
""")
_NORMS = _named("_weight_norm batch_norm group_norm instance_norm layer_norm rms_norm")
_POOLS = _named("avg_pool1d avg_pool2d max_pool1d max_pool2d")
_LOSSES = _named("""
    binary_cross_entropy binary_cross_entropy_with_logits cosine_embedding_loss hinge_embedding_loss
    huber_loss kl_div l1_loss margin_ranking_loss mse_loss poisson_nll_loss smooth_l1_loss
    soft_margin_loss triplet_margin_loss
""")
_FACTORIES = _named("""
    arange arange.start arange.start_step eye eye.m full full_like linspace new_full new_ones
    new_zeros ones ones_like scalar_tensor zeros zeros_like
""")
# They only move values.
LAYOUT = _named("""
    alias broadcast_tensors broadcast_to channel_shuffle chunk contiguous detach expand
    flatten.using_ints matrix_H mH movedim.int movedim.intlist mT numpy_T permute pixel_shuffle
    pixel_unshuffle reshape split.Tensor split_with_sizes swapaxes t to.dtype
    transpose.int unsqueeze
""")
_PIECES = _named("""
    cat col2im concat concatenate constant_pad_nd diag diag_embed diagonal flip hstack im2col
    meshgrid meshgrid.indexing narrow repeat repeat_interleave.self_int roll rot90 select.int
    select_scatter slice.Tensor slice_scatter stack tile unbind.int unfold vstack
""")
# They draw random numbers. Dropout, also within attention or a recurrent layer, draws in training.
RANDOM = _named("""
    bernoulli bernoulli.p bernoulli_.float bernoulli_.Tensor exponential_ multinomial normal_
    normal.Tensor_Tensor normal.Tensor_float normal.float_Tensor normal.float_float rand rand_like
    randint randint.low randint_like randn randn_like randperm uniform_
""")
DROPOUT = _named("alpha_dropout dropout feature_alpha_dropout feature_dropout")
# A host applies these to a copy of `self`, so that no value of a graph ever changes.
IN_PLACE = _named("""
    bernoulli_.float bernoulli_.Tensor copy_ exponential_ fill_.Scalar fill_.Tensor fill_diagonal_
    normal_ uniform_ zero_
""")
# A GPU has no deterministic kernels for these, or loses its context to an index out of range.
CPU_ONLY = _named("""
    adaptive_avg_pool1d adaptive_avg_pool2d adaptive_avg_pool3d adaptive_max_pool1d
    adaptive_max_pool2d adaptive_max_pool3d affine_grid_generator avg_pool3d binary_cross_entropy
    cross_entropy_loss cumprod cumsum embedding gather grid_sampler index.Tensor index_add index_put
    index_select logcumsumexp max_pool2d_with_indices max_pool3d max_unpool2d median median.dim
    nll_loss nll_loss_nd one_hot pad scatter.src scatter.value scatter_add scatter_reduce.two
    take_along_dim upsample_bicubic2d.vec upsample_bilinear2d.vec upsample_linear1d.vec
    upsample_nearest1d.vec upsample_nearest2d.vec upsample_nearest3d.vec upsample_trilinear3d.vec
    _upsample_nearest_exact1d.vec _upsample_nearest_exact2d.vec
""")

OPERATORS = frozenset().union(
    _ARITHMETIC, _LOGIC, _ACTIVATIONS, _REDUCTIONS, _PRODUCTS, _NORMS, _POOLS, _LOSSES, _FACTORIES,
    LAYOUT, _PIECES, RANDOM, DROPOUT, IN_PLACE, CPU_ONLY, [ITEM],
)  # fmt: skip
