"""CPU kernels for language models, JIT-compiled with LLVM for the machine at hand.

They are batch-invariant and deterministic: a kernel sums in one fixed order, whatever the batch,
the number of threads and the CPU. Libraries vary their order with all three. So generated text does
not depend on draft tokens, on other users' requests, or on which host took over.
"""
