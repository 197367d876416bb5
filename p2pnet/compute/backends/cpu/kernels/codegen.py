"""A small DSL for SIMD kernels, and their JIT compilation. The only module that uses llvmlite.

A kernel is a Python function that takes a `Code` and is traced once. Operations on a `Value` and
loops over `Code.range` become machine code; all other loops and conditions are unrolled. LLVM
splits vectors across registers, and never reorders or fuses floating-point operations.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partialmethod
from typing import Any

from llvmlite import binding, ir

from p2pnet.platforms.clocks import SHORT_SLEEP

Kind = Any  # an LLVM scalar type
I8, I16, I32, I64 = (ir.IntType(bits) for bits in (8, 16, 32, 64))
F16, F32 = ir.HalfType(), ir.FloatType()
_NAMES = {I8: "i8", I16: "i16", I32: "i32", I64: "i64", F16: "f16", F32: "f32"}
_ADDRESS = ir.PointerType()
_KERNELS_MAX = 64  # compiled kernels that are cached
_COMPILING = threading.RLock()  # compute workers share LLVM's context


@dataclass(frozen=True, slots=True)
class Cpu:
    """A CPU's name and features as LLVM spells them; absent features start with a minus."""

    name: str
    features: tuple[str, ...]

    def has(self, *features: str) -> bool:
        return all(f"+{feature}" in self.features for feature in features)

    @property
    def is_old(self) -> bool:
        """Whether it lacks FMA or float16, in which case its last bits differ from others'."""
        return not self.has("neon") and not self.has("fma", "f16c")

    @property
    def lanes(self) -> int:
        """The floats per vector, such that the registers hold 32 or 16 vectors."""
        return 16 if self.has("avx512bw") else 8


@cache
def this_cpu() -> Cpu:
    """This machine's CPU. Raises OSError if JIT is forbidden, or the CPU is unsupported."""
    binding.check_jit_execution()
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    kind = binding.get_process_triple().partition("-")[0]
    if kind == "x86_64":
        features = binding.get_host_cpu_features().flatten().split(",")
        return Cpu(binding.get_host_cpu_name(), tuple(features))
    if kind not in ("aarch64", "arm64"):
        raise OSError(f"there are no kernels for {kind}")
    from numpy._core._multiarray_umath import __cpu_features__ as found  # LLVM detects only some

    return Cpu("generic", ("+neon", "+dotprod") if found.get("ASIMDDP") else ("+neon",))


class Value:
    """A scalar or a vector. In an operation with a vector, a scalar is broadcast."""

    def __init__(self, code: Code, llvm: Any) -> None:
        self.code, self.llvm = code, llvm
        self.lanes: int = getattr(llvm.type, "count", 0)  # 0: a scalar
        self.kind: Kind = llvm.type.element if self.lanes else llvm.type

    def _with(self, whole: str, real: str, other: Value | float) -> Value:
        operation = getattr(self.code.builder, real if self.kind == F32 else whole)
        return Value(self.code, operation(*(operand.llvm for operand in self._broadcast(other))))

    def _compared(self, how: str, other: Value | float) -> Value:
        builder = self.code.builder
        compare = builder.fcmp_ordered if self.kind == F32 else builder.icmp_signed
        return Value(self.code, compare(how, *(operand.llvm for operand in self._broadcast(other))))

    def _broadcast(self, *others: Value | float) -> list[Value]:
        each = [self, *(self.code.value(other, self.kind) for other in others)]
        lanes = max(operand.lanes for operand in each)
        return [operand.spread(lanes) for operand in each]

    __add__ = partialmethod(_with, "add", "fadd")
    __sub__ = partialmethod(_with, "sub", "fsub")
    __mul__ = partialmethod(_with, "mul", "fmul")
    __truediv__ = partialmethod(_with, "", "fdiv")
    __floordiv__ = partialmethod(_with, "udiv", "")  # of non-negative numbers
    __mod__ = partialmethod(_with, "urem", "")
    __and__ = partialmethod(_with, "and_", "")
    __xor__ = partialmethod(_with, "xor", "")
    __lshift__ = partialmethod(_with, "shl", "")
    __rshift__ = partialmethod(_with, "lshr", "")
    __lt__ = partialmethod(_compared, "<")
    __gt__ = partialmethod(_compared, ">")

    def fma(self, factor: Value | float, summand: Value | float) -> Value:
        """Fused multiply-add: self * factor + summand, rounded once."""
        if self.code.cpu.is_old:
            return self * factor + summand
        return self._by("fma", factor, summand)

    def sqrt(self) -> Value:
        return self._by("sqrt")

    def abs(self) -> Value:
        return self._by("fabs")

    def _by(self, name: str, *others: Value | float) -> Value:
        each = self._broadcast(*others)
        return self.code.call(f"llvm.{name}.{each[0].named}", each[0], *each)

    def where(self, condition: Value, other: Value | float) -> Value:
        """Selects this value where the condition holds, and `other` elsewhere."""
        this, that = self.spread(condition.lanes)._broadcast(other)
        return Value(self.code, self.code.builder.select(condition.llvm, this.llvm, that.llvm))

    def at_least(self, bound: Value | float) -> Value:
        """The maximum; NaN is preserved."""
        return self.code.value(bound, self.kind).where(self < bound, self)

    def at_most(self, bound: Value | float) -> Value:
        """The minimum; NaN is preserved."""
        return self.code.value(bound, self.kind).where(self > bound, self)

    def to(self, kind: Kind) -> Value:
        """Converts a signed integer to another width, or any value to F32."""
        builder = self.code.builder
        if self.kind == kind:
            return self
        if self.kind == F16 and self.code.cpu.is_old:
            bits = self.bits_as(I16).to(I32)  # sign-extended
            found = (bits << 13 & ~0x70000000).bits_as(F32) * 2.0**112
            return found.where((bits & 0x7C00) < 0x7C00, math.nan)
        if kind == F32:
            convert = builder.fpext if self.kind == F16 else builder.sitofp
        else:
            convert = builder.sext if kind.width > self.kind.width else builder.trunc
        return Value(self.code, convert(self.llvm, _typed(kind, self.lanes)))

    def bits_as(self, kind: Kind) -> Value:
        lanes = self.lanes * _bytes(self.kind) // _bytes(kind)
        return Value(self.code, self.code.builder.bitcast(self.llvm, _typed(kind, lanes)))

    def spread(self, lanes: int) -> Value:
        """Broadcasts a scalar to this many lanes; a vector is unchanged."""
        if self.lanes or not lanes:
            return self
        one = self.code.builder.insert_element(_typed(self.kind, 1)(None), self.llvm, I32(0))
        return Value(self.code, one).picked([0] * lanes)

    def picked(self, places: Sequence[int]) -> Value:
        """Selects lanes by index; indices out of range give 0."""
        return self._shuffled(self.llvm.type(None), [min(place, self.lanes) for place in places])

    def beside(self, other: Value) -> Value:
        """Concatenates two vectors of equal length."""
        return self._shuffled(other.llvm, range(2 * self.lanes))

    def _shuffled(self, other: Any, places: Sequence[int]) -> Value:
        order = _typed(I32, len(places))(list(places))
        return Value(self.code, self.code.builder.shuffle_vector(self.llvm, other, order))

    def folded(self, join: Callable[[Value, Value], Value]) -> Value:
        """Reduces the lanes to a scalar, by repeatedly combining the `halves`."""
        if self.lanes == 1:
            return Value(self.code, self.code.builder.extract_element(self.llvm, I32(0)))
        return join(*self.halves()).folded(join)

    def halves(self) -> tuple[Value, Value]:
        """The two halves of the vector, after padding it with zeros to a power of 2."""
        half = 1 << (self.lanes - 1).bit_length() - 1
        return self.picked(range(half)), self.picked(range(half, 2 * half))

    def total(self) -> Value:
        return self.folded(Value.__add__)

    @property
    def named(self) -> str:
        """The type's suffix in the names of LLVM's intrinsics."""
        return f"v{self.lanes}" * bool(self.lanes) + _NAMES[self.kind]


class Memory:
    """A typed pointer."""

    def __init__(self, code: Code, llvm: Any, kind: Kind) -> None:
        self.code, self.llvm, self.kind = code, llvm, kind

    def __add__(self, count: Value | int) -> Memory:
        steps = [self.code.value(count).llvm]
        found = self.code.builder.gep(self.llvm, steps, source_etype=self.kind)
        return Memory(self.code, found, self.kind)

    def of(self, kind: Kind) -> Memory:
        return Memory(self.code, self.llvm, kind)

    def load(self, lanes: int = 0, only: Value | None = None) -> Value:
        """Loads a scalar or a vector. Lanes outside the mask `only` are 0, and are not read."""
        if only is None:
            found = self.code.builder.load(self.llvm, align=1, typ=_typed(self.kind, lanes))
            return Value(self.code, found)
        zeros = self.code.value(0, self.kind).spread(lanes)
        return self.code.call(f"llvm.masked.load.{zeros.named}.p0", zeros, self, only, zeros)

    def store(self, value: Value, only: Value | None = None) -> None:
        if only is None:
            self.code.builder.store(value.llvm, self.llvm, align=1)
        else:
            self.code.call(f"llvm.masked.store.{value.named}.p0", None, value, self, only)

    def shared(self) -> Value:
        """Atomically loads a counter, with acquire ordering."""
        return Value(self.code, self.code.builder.load_atomic(self.llvm, "acquire", 8, typ=I64))

    def count(self) -> None:
        """Atomically increments a counter, with release ordering."""
        self.code.builder.atomic_rmw("add", self.llvm, I64(1), "release")

    def count_from(self, known: Value) -> Value:
        """Increments a counter if it equals `known` (compare-and-swap); true on success."""
        builder = self.code.builder
        found = builder.cmpxchg(self.llvm, known.llvm, (known + 1).llvm, "monotonic")
        return Value(self.code, builder.extract_value(found, 1))

    def prefetch(self, *, far: bool) -> None:
        """Prefetches this address. With `far`: into the L2 cache, at exactly this point."""
        code = self.code
        code.call(
            "llvm.prefetch.p0",
            None,
            self,
            *(code.value(argument, I32) for argument in (0, 3 - far, 1)),
        )
        if far:  # or LLVM groups the prefetches, which then stall each other
            code.builder.asm(ir.FunctionType(ir.VoidType(), []), "", "~{memory}", [], True)


class Variable:
    """A mutable value, for use in loops."""

    def __init__(self, first: Value) -> None:
        self._lanes = first.lanes
        self._place = first.code.room(first.kind, first.lanes or 1)
        self.set(first)

    def get(self) -> Value:
        return self._place.load(self._lanes)

    def set(self, value: Value) -> None:
        self._place.store(value)


class Code:
    """The kernel function being built. It is called once for each part of its work.

    Attributes:
        scratch: memory shared by all parts and by subsequent kernels.
        rest: the arguments that have not been consumed.
        part, parts: this part's index and the number of parts, which run in parallel.
    """

    def __init__(self, cpu: Cpu) -> None:
        self.cpu, self.module = cpu, ir.Module()
        signature = ir.FunctionType(ir.VoidType(), [_ADDRESS, _ADDRESS, I64, I64])
        function = ir.Function(self.module, signature, "kernel")
        self.builder = ir.IRBuilder(function.append_basic_block())
        self.rest = Memory(self, function.args[0], I64)
        self.scratch = Memory(self, function.args[1], I8)
        self.part, self.parts = (Value(self, argument) for argument in function.args[2:])

    def arguments(self, count: int) -> list[Value]:
        """Consumes the next arguments, as I64."""
        first, self.rest = self.rest, self.rest + count
        return [(first + place).load() for place in range(count)]

    def arrays(self, *kinds: Kind) -> list[Memory]:
        """Consumes the next arguments, as pointers."""
        return list(map(self.memory, self.arguments(len(kinds)), kinds))

    def memory(self, address: Value, kind: Kind) -> Memory:
        return Memory(self, self.builder.inttoptr(address.llvm, _ADDRESS), kind)

    def room(self, kind: Kind, count: int) -> Memory:
        """Allocates memory on the stack."""
        with self.builder.goto_block(self.builder.function.entry_basic_block):
            self.builder.position_at_start(self.builder.block)
            found = self.builder.alloca(ir.ArrayType(kind, count))
        found.align, found.type = 64, _ADDRESS
        return Memory(self, found, kind)

    def value(self, number: Value | float, kind: Kind = I64) -> Value:
        if isinstance(number, Value):
            return number
        return Value(self, kind(float(number) if kind == F32 else number))

    def below(self, count: Value, lanes: int) -> Value:
        """A mask that is true in the first `count` lanes."""
        numbers = Value(self, _typed(I32, lanes)(list(range(lanes))))
        return numbers < count.at_most(lanes).at_least(0).to(I32)

    def range(self, begin: Value | int, end: Value | int, step: Value | int = 1) -> Iterator[Value]:
        """Emits a loop. The body must not break out of it."""
        count = Variable(self.value(begin))
        for at in self.while_below(count.get, end):
            yield at
            count.set(at + step)

    def while_below(self, read: Callable[[], Value], end: Value | int) -> Iterator[Value]:
        """Emits a loop that runs while `read()` is below `end`, and yields that value."""
        builder = self.builder
        test, body, after = (builder.append_basic_block() for _ in range(3))
        builder.branch(test)
        builder.position_at_end(test)
        at = read()
        builder.cbranch((at < end).llvm, body, after)
        builder.position_at_end(body)
        yield at
        builder.branch(test)
        builder.position_at_end(after)

    def when(self, condition: Value) -> Any:
        """A context whose code runs only if the condition holds."""
        return self.builder.if_then(condition.llvm)

    def pause(self) -> None:
        """The CPU's hint for a spin loop, which takes some tens of nanoseconds."""
        if self.cpu.has("neon"):
            self.call("llvm.aarch64.isb", None, self.value(15, I32))
        else:
            self.call("llvm.x86.sse2.pause", None)

    def sleep(self) -> None:
        """Briefly leaves the CPU to other threads."""
        function, argument = SHORT_SLEEP
        self.call(function, None, self.value(argument, I32))

    def share(self, count: Value) -> Iterator[Value]:
        """Loops over this part's contiguous share of `count` items."""
        return self.range(*(count * (self.part + offset) // self.parts for offset in (0, 1)))

    def blocks(self, begin: Value, end: Value, sizes: Sequence[int]) -> Iterator[tuple[Value, int]]:
        """Loops over blocks, yielding start and size. `sizes` must descend to 1."""
        for size in sizes:
            rest = end - (end - begin) % size
            for first in self.range(begin, rest, size):
                yield first, size
            begin = rest

    def across(self, count: Value, lanes: int) -> Iterator[tuple[Value, Value | None]]:
        """Loops over `count` values in vectors, yielding the offset and a mask for the tail."""
        whole = count - count % lanes
        for at in self.range(0, whole, lanes):
            yield at, None
        with self.when(whole < count):
            yield whole, self.below(count - whole, lanes)

    def call(self, function: str | Value, like: Value | None, *given: Value | Memory) -> Value:
        """Calls a function by name or address; its result has the type of `like`."""
        signature = ir.FunctionType(
            like.llvm.type if like else ir.VoidType(), [argument.llvm.type for argument in given]
        )
        if isinstance(function, str):
            called = self.module.globals.get(function) or ir.Function(
                self.module, signature, function
            )
        else:
            called = self.builder.inttoptr(function.llvm, signature.as_pointer())
        return Value(self, self.builder.call(called, [argument.llvm for argument in given]))


class Kernel:
    """Compiled machine code, valid at `address` for as long as this object lives."""

    def __init__(self, code: Code) -> None:
        code.builder.ret_void()
        machine = binding.Target.from_triple(binding.get_process_triple()).create_target_machine(
            code.cpu.name, ",".join(code.cpu.features), opt=3, jit=True
        )
        module = binding.parse_assembly(str(code.module))
        module.triple, module.data_layout = machine.triple, str(machine.target_data)
        module.verify()
        passes = binding.create_new_module_pass_manager()  # other passes reorder and spill sums
        passes.add_sroa_pass()
        passes.add_instruction_combine_pass()
        passes.run(module, binding.create_pass_builder(machine, binding.PipelineTuningOptions()))
        self._engine = binding.create_mcjit_compiler(module, machine)
        for name in (function.name for function in module.functions if function.is_declaration):
            # LLVM would silently leave the address at 0, and the call would crash the node.
            if not name.startswith("llvm.") and not binding.address_of_symbol(name):
                raise OSError(f"a kernel calls {name}, which this system lacks")
        self.address: int = self._engine.get_function_address("kernel")


def compiled(write: Callable[..., None], *settings: Hashable) -> Kernel:
    """Traces `write` with a `Code` and the settings, and compiles it; results are cached."""
    with _COMPILING:
        return _compiled(this_cpu(), write, *settings)


@lru_cache(_KERNELS_MAX)
def _compiled(cpu: Cpu, write: Callable[..., None], *settings: Hashable) -> Kernel:
    code = Code(cpu)
    write(code, *settings)
    return Kernel(code)


def _typed(kind: Kind, lanes: int) -> Any:
    return ir.VectorType(kind, lanes) if lanes else kind


def _bytes(kind: Kind) -> int:
    return int(_NAMES[kind][1:]) // 8
