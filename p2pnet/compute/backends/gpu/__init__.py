"""The backend for GPUs: products in float16, and everything else in float32.

bfloat16 is as fast, but too far from float32 for a CPU to verify it. float16 has a small range, so
its operands are scaled by powers of two that follow from the data alone.

1. `kernels` has the scaling rule, and the operations between the products, in plain torch.
   `triton_kernels` does each of them in one pass over the memory.
2. `products`, `attention` and `head` build the differentiable operations of `backend` from those.
3. `captured` replays short passes as CUDA graphs.

Except for Triton's kernels and torch's attention kernels, all of it also runs on a CPU.
"""
