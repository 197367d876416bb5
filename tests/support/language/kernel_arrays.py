"""Arrays and CPUs for the tests of compiled kernels."""

import ctypes
import hashlib
import math
import mmap
import sys
from typing import Any

import numpy as np

from p2pnet.compute.backends.cpu.kernels import codegen
from p2pnet.compute.backends.cpu.kernels.codegen import Cpu

FMA = ("+avx", "+fma", "+f16c")
CPUS = {
    "this": codegen.this_cpu(),
    "no instruction for sums of products": Cpu("generic", FMA),
    "AVX2": Cpu("generic", (*FMA, "+avx2")),
    "AVX512 without VNNI": Cpu("generic", (*FMA, "+avx2", "+avx512bw")),
}


def numbers(*shape: int, seed: int = 0) -> Any:
    """Values between -2 and 2, the same on every machine."""
    count = math.prod(shape)
    drawn = hashlib.shake_128(f"{shape}{seed}".encode()).digest(4 * count)
    return (np.frombuffer(drawn, "<i4") / 2**30).astype(np.float32).reshape(shape)


def at_the_end(array: Any) -> Any:
    """A copy that is followed by a guard page."""
    size = -(-array.nbytes // mmap.PAGESIZE) * mmap.PAGESIZE
    room = np.frombuffer(mmap.mmap(-1, size + mmap.PAGESIZE), np.uint8)
    guard = ctypes.c_void_p(room.ctypes.data + size), ctypes.c_size_t(1)
    if sys.platform == "win32":
        no_access, before = 1, ctypes.c_ulong()
        assert ctypes.windll.kernel32.VirtualProtect(*guard, no_access, ctypes.byref(before))
    else:
        assert not ctypes.CDLL(None).mprotect(*guard, 0)
    copy = room[size - array.nbytes : size].view(array.dtype).reshape(array.shape)
    copy[...] = array
    return copy
