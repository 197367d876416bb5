"""Writes functions on vectors, and compiles them: the door to llvmlite.

A kernel is a Python function that gets a `Code`, and runs once. Operations on a `Value` and loops
over `Code.range` become machine code; all other loops and conditions are thereby unrolled. LLVM
divides a vector among registers, and never reorders or fuses operations on floats.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache, lru_cache, partialmethod
from typing import Any

from llvmlite import binding, ir

Kind = Any  # of a number
I8, I16, I32, I64 = (ir.IntType(bits) for bits in (8, 16, 32, 64))
F16, F32 = ir.HalfType(), ir.FloatType()
_NAMES = {I8: "i8", I16: "i16", I32: "i32", I64: "i64", F16: "f16", F32: "f32"}
_ADDRESS = ir.PointerType()
_KERNELS_MAX = 64  # that are kept though nothing uses them


@dataclass(frozen=True, slots=True)
class Cpu:
    """A processor and its features, by LLVM's names; those that it lacks begin with a minus."""

    name: str
    features: tuple[str, ...]

    def has(self, *features: str) -> bool:
        return all(f"+{it}" in self.features for it in features)

    @property
    def is_old(self) -> bool:
        """Whether it lacks fused multiplication and float16; then its last bits are its own."""
        return not self.has("neon") and not self.has("fma", "f16c")

    @property
    def shards(self) -> int:
        """How many floats to take as one vector: 32 such fit into the registers, or 16."""
        return 16 if self.has("avx512bw") else 8


@cache
def this_cpu() -> Cpu:
    """Raises OSError if this process may not run what it compiles, or on another kind of CPU."""
    binding.check_jit_execution()
    binding.initialize_native_target()
    binding.initialize_native_asmprinter()
    kind = binding.get_process_triple().partition("-")[0]
    if kind == "x86_64":
        features = binding.get_host_cpu_features().flatten().split(",")
        return Cpu(binding.get_host_cpu_name(), tuple(features))
    if kind not in ("aarch64", "arm64"):
        raise OSError(f"there are no kernels for {kind}")
    from numpy._core._multiarray_umath import __cpu_features__ as found  # LLVM finds only some

    return Cpu("generic", ("+neon", "+dotprod") if found.get("ASIMDDP") else ("+neon",))


class Value:
    """A number or a vector. Beside a vector, a number counts for each lane."""

    def __init__(self, code: Code, it: Any) -> None:
        self.code, self.it = code, it
        self.shards: int = getattr(it.type, "count", 0)  # 0: a number
        self.kind: Kind = it.type.element if self.shards else it.type

    def _with(self, whole: str, real: str, other: Value | float) -> Value:
        operation = getattr(self.code.builder, real if self.kind == F32 else whole)
        return Value(self.code, operation(*(it.it for it in self._alike(other))))

    def _compared(self, how: str, other: Value | float) -> Value:
        builder = self.code.builder
        compare = builder.fcmp_ordered if self.kind == F32 else builder.icmp_signed
        return Value(self.code, compare(how, *(it.it for it in self._alike(other))))

    def _alike(self, *others: Value | float) -> list[Value]:
        each = [self, *(self.code.value(it, self.kind) for it in others)]
        return [it.spread(max(it.shards for it in each)) for it in each]

    __add__ = partialmethod(_with, "add", "fadd")
    __sub__ = partialmethod(_with, "sub", "fsub")
    __mul__ = partialmethod(_with, "mul", "fmul")
    __truediv__ = partialmethod(_with, "", "fdiv")
    __floordiv__ = partialmethod(_with, "udiv", "")  # of numbers that are not negative
    __mod__ = partialmethod(_with, "urem", "")
    __and__ = partialmethod(_with, "and_", "")
    __xor__ = partialmethod(_with, "xor", "")
    __lshift__ = partialmethod(_with, "shl", "")
    __rshift__ = partialmethod(_with, "lshr", "")
    __lt__ = partialmethod(_compared, "<")
    __gt__ = partialmethod(_compared, ">")

    def fma(self, factor: Value | float, summand: Value | float) -> Value:
        """Times and plus these, rounded once."""
        if self.code.cpu.is_old:
            return self * factor + summand
        return self._by("fma", factor, summand)

    def sqrt(self) -> Value:
        return self._by("sqrt")

    def abs(self) -> Value:
        return self._by("fabs")

    def _by(self, name: str, *others: Value | float) -> Value:
        each = self._alike(*others)
        return self.code.call(f"llvm.{name}.{each[0].named}", each[0], *each)

    def where(self, condition: Value, other: Value | float) -> Value:
        """This where the condition holds, and the other elsewhere."""
        this, that = self.spread(condition.shards)._alike(other)
        return Value(self.code, self.code.builder.select(condition.it, this.it, that.it))

    def at_least(self, bound: Value | float) -> Value:
        """NaN stays."""
        return self.code.value(bound, self.kind).where(self < bound, self)

    def at_most(self, bound: Value | float) -> Value:
        """NaN stays."""
        return self.code.value(bound, self.kind).where(self > bound, self)

    def to(self, kind: Kind) -> Value:
        """The same numbers: signed integers as wider or narrower ones, or anything as F32."""
        builder = self.code.builder
        if self.kind == F16 and self.code.cpu.is_old:
            bits = self.bits_as(I16).to(I32)  # with the sign in all of the upper half
            found = (bits << 13 & ~0x70000000).bits_as(F32) * 2.0**112
            return found.where((bits & 0x7C00) < 0x7C00, math.nan)
        if kind == F32:
            convert = builder.fpext if self.kind == F16 else builder.sitofp
        else:
            convert = builder.sext if kind.width > self.kind.width else builder.trunc
        return Value(self.code, convert(self.it, _typed(kind, self.shards)))

    def bits_as(self, kind: Kind) -> Value:
        shards = self.shards * _bytes(self.kind) // _bytes(kind)
        return Value(self.code, self.code.builder.bitcast(self.it, _typed(kind, shards)))

    def spread(self, shards: int) -> Value:
        """A number in so many lanes; a vector as it is."""
        if self.shards or not shards:
            return self
        one = self.code.builder.insert_element(_typed(self.kind, 1)(None), self.it, I32(0))
        return Value(self.code, one).picked([0] * shards)

    def picked(self, places: Sequence[int]) -> Value:
        """These lanes; those behind the last one are 0."""
        return self._shuffled(self.it.type(None), [min(it, self.shards) for it in places])

    def beside(self, other: Value) -> Value:
        """The lanes of both, of which they have equally many."""
        return self._shuffled(other.it, range(2 * self.shards))

    def _shuffled(self, other: Any, places: Sequence[int]) -> Value:
        order = _typed(I32, len(places))(list(places))
        return Value(self.code, self.code.builder.shuffle_vector(self.it, other, order))

    def folded(self, join: Callable[[Value, Value], Value]) -> Value:
        """One number of all lanes, by joining `halves` again and again."""
        if self.shards == 1:
            return Value(self.code, self.code.builder.extract_element(self.it, I32(0)))
        return join(*self.halves()).folded(join)

    def halves(self) -> tuple[Value, Value]:
        """Of the lanes, filled with zeros to a power of 2."""
        half = 1 << (self.shards - 1).bit_length() - 1
        return self.picked(range(half)), self.picked(range(half, 2 * half))

    def total(self) -> Value:
        return self.folded(Value.__add__)

    @property
    def named(self) -> str:
        """Its type, as in the names of LLVM's functions."""
        return f"v{self.shards}" * bool(self.shards) + _NAMES[self.kind]


class Memory:
    """Where numbers of one kind begin."""

    def __init__(self, code: Code, it: Any, kind: Kind) -> None:
        self.code, self.it, self.kind = code, it, kind

    def __add__(self, count: Value | int) -> Memory:
        steps = [self.code.value(count).it]
        found = self.code.builder.gep(self.it, steps, source_etype=self.kind)
        return Memory(self.code, found, self.kind)

    def of(self, kind: Kind) -> Memory:
        return Memory(self.code, self.it, kind)

    def load(self, shards: int = 0, only: Value | None = None) -> Value:
        """A number or a vector. Lanes for which `only` does not hold are 0, and not read."""
        if only is None:
            found = self.code.builder.load(self.it, align=1, typ=_typed(self.kind, shards))
            return Value(self.code, found)
        zeros = self.code.value(0, self.kind).spread(shards)
        return self.code.call(f"llvm.masked.load.{zeros.named}.p0", zeros, self, only, zeros)

    def store(self, value: Value, only: Value | None = None) -> None:
        if only is None:
            self.code.builder.store(value.it, self.it, align=1)
        else:
            self.code.call(f"llvm.masked.store.{value.named}.p0", None, value, self, only)

    def shared(self) -> Value:
        """A number that other threads change; what they wrote before that is there, too."""
        return Value(self.code, self.code.builder.load_atomic(self.it, "acquire", 8, typ=I64))

    def count(self) -> None:
        """Adds 1 to such a number."""
        self.code.builder.atomic_rmw("add", self.it, I64(1), "release")

    def count_from(self, known: Value) -> Value:
        """The same, and holds, unless it is another number by now."""
        builder = self.code.builder
        found = builder.cmpxchg(self.it, known.it, (known + 1).it, "monotonic")
        return Value(self.code, builder.extract_value(found, 1))

    def prefetch(self, *, far: bool) -> None:
        """Asks for what is here, if anything is; `far`: for the second cache, and at this point."""
        code = self.code
        code.call("llvm.prefetch.p0", None, self, *(code.value(it, I32) for it in (0, 3 - far, 1)))
        if far:  # else LLVM puts them all together, and they wait for each other
            code.builder.asm(ir.FunctionType(ir.VoidType(), []), "", "~{memory}", [], True)


class Variable:
    """A value that changes in a loop."""

    def __init__(self, first: Value) -> None:
        self._shards = first.shards
        self._place = first.code.room(first.kind, first.shards or 1)
        self.set(first)

    def get(self) -> Value:
        return self._place.load(self._shards)

    def set(self, value: Value) -> None:
        self._place.store(value)


class Code:
    """The function that is being written, which is called once for each part of its work.

    Attributes:
        scratch: bytes that all parts, and the next kernels, have in common.
        rest: the arguments that have not been taken.
        part, parts: which one this is, of how many. Threads compute them at the same time.
    """

    def __init__(self, cpu: Cpu) -> None:
        self.cpu, self.module = cpu, ir.Module()
        form = ir.FunctionType(ir.VoidType(), [_ADDRESS, _ADDRESS, I64, I64])
        function = ir.Function(self.module, form, "kernel")
        self.builder = ir.IRBuilder(function.append_basic_block())
        self.rest = Memory(self, function.args[0], I64)
        self.scratch = Memory(self, function.args[1], I8)
        self.part, self.parts = (Value(self, it) for it in function.args[2:])

    def arguments(self, count: int) -> list[Value]:
        """The next ones, all of I64."""
        first, self.rest = self.rest, self.rest + count
        return [(first + place).load() for place in range(count)]

    def arrays(self, *kinds: Kind) -> list[Memory]:
        """The next arguments, which are addresses."""
        return list(map(self.memory, self.arguments(len(kinds)), kinds))

    def memory(self, address: Value, kind: Kind) -> Memory:
        return Memory(self, self.builder.inttoptr(address.it, _ADDRESS), kind)

    def room(self, kind: Kind, count: int) -> Memory:
        """Memory of this part's own."""
        with self.builder.goto_block(self.builder.function.entry_basic_block):
            self.builder.position_at_start(self.builder.block)
            found = self.builder.alloca(ir.ArrayType(kind, count))
        found.align, found.type = 64, _ADDRESS
        return Memory(self, found, kind)

    def value(self, number: Value | float, kind: Kind = I64) -> Value:
        if isinstance(number, Value):
            return number
        return Value(self, kind(float(number) if kind == F32 else number))

    def below(self, count: Value, shards: int) -> Value:
        """Holds for the first `count` of so many lanes."""
        numbers = Value(self, _typed(I32, shards)(list(range(shards))))
        return numbers < count.at_most(shards).at_least(0).to(I32)

    def range(self, begin: Value | int, end: Value | int, step: Value | int = 1) -> Iterator[Value]:
        """A loop; its body must not leave it."""
        count = Variable(self.value(begin))
        for at in self.while_below(count.get, end):
            yield at
            count.set(at + step)

    def while_below(self, read: Callable[[], Value], end: Value | int) -> Iterator[Value]:
        """A loop over what is read before each turn."""
        builder = self.builder
        test, body, after = (builder.append_basic_block() for _ in range(3))
        builder.branch(test)
        builder.position_at_end(test)
        at = read()
        builder.cbranch((at < end).it, body, after)
        builder.position_at_end(body)
        yield at
        builder.branch(test)
        builder.position_at_end(after)

    def when(self, condition: Value) -> Any:
        """A context, whose code runs only then."""
        return self.builder.if_then(condition.it)

    def share(self, count: Value) -> Iterator[Value]:
        """A loop over this part's share of so many."""
        return self.range(*(count * (self.part + it) // self.parts for it in (0, 1)))

    def blocks(self, begin: Value, end: Value, sizes: Sequence[int]) -> Iterator[tuple[Value, int]]:
        """Loops over the first item and the size of blocks; `sizes` fall, down to 1."""
        for size in sizes:
            rest = end - (end - begin) % size
            for first in self.range(begin, rest, size):
                yield first, size
            begin = rest

    def across(self, count: Value, shards: int) -> Iterator[tuple[Value, Value | None]]:
        """Loops over where vectors begin in so many numbers, with `only` for the rest."""
        whole = count - count % shards
        for at in self.range(0, whole, shards):
            yield at, None
        with self.when(whole < count):
            yield whole, self.below(count - whole, shards)

    def call(self, function: str | Value, like: Value | None, *given: Value | Memory) -> Value:
        """Calls a function by its name or its address; it returns one `like` that."""
        form = ir.FunctionType(
            like.it.type if like else ir.VoidType(), [it.it.type for it in given]
        )
        if isinstance(function, str):
            called = self.module.globals.get(function) or ir.Function(self.module, form, function)
        else:
            called = self.builder.inttoptr(function.it, form.as_pointer())
        return Value(self, self.builder.call(called, [it.it for it in given]))


class Kernel:
    """Machine code, which stays at its `address` as long as this object lives."""

    def __init__(self, code: Code) -> None:
        code.builder.ret_void()
        machine = binding.Target.from_triple(binding.get_process_triple()).create_target_machine(
            code.cpu.name, ",".join(code.cpu.features), opt=3, jit=True
        )
        module = binding.parse_assembly(str(code.module))
        module.triple, module.data_layout = machine.triple, str(machine.target_data)
        module.verify()
        passes = binding.create_new_module_pass_manager()  # others regroup sums, and spill them
        passes.add_sroa_pass()
        passes.add_instruction_combine_pass()
        passes.run(module, binding.create_pass_builder(machine, binding.PipelineTuningOptions()))
        self._engine = binding.create_mcjit_compiler(module, machine)
        self.address: int = self._engine.get_function_address("kernel")


def compiled(write: Callable[..., None], *settings: Hashable) -> Kernel:
    """What `write` makes of a `Code` and the settings."""
    return _compiled(this_cpu(), write, *settings)


@lru_cache(_KERNELS_MAX)
def _compiled(cpu: Cpu, write: Callable[..., None], *settings: Hashable) -> Kernel:
    code = Code(cpu)
    write(code, *settings)
    return Kernel(code)


def _typed(kind: Kind, shards: int) -> Any:
    return ir.VectorType(kind, shards) if shards else kind


def _bytes(kind: Kind) -> int:
    return int(_NAMES[kind][1:]) // 8
