"""Integer dot products with each CPU's SIMD instructions (VNNI, AVX2, NEON). All are exact.

A *word* is a vector of I32 whose lanes are outputs. Each lane holds the weights of 4 columns as
bytes, or of 2 as I16. A *row* has as many signed values per word. Both functions return `sums`, one
per row, plus that row's products with all words.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from p2pnet.compute.backends.cpu.kernels.codegen import I8, I16, I32, Cpu, Kind, Memory, Value

Values = Sequence[Value]
Words = Iterable[Value]


def of_shorts(sums: Values, words: Words, rows: Sequence[Memory]) -> Values:
    """Dot products of I16. The results must fit into I32; intermediate sums may wrap."""
    if _has_vnni(sums[0].code.cpu):
        return _added(partial(_vnni, "vpdpwssd"), I16, sums, words, rows)
    if sums[0].code.cpu.has("avx2"):
        return _added(lambda total, *two: total + _pairs(*two), I16, sums, words, rows)
    wide = _zeros(sums, I32, 2)
    wide = _added(lambda total, w, x: total + w.to(I32) * x.to(I32), I16, wide, words, rows)
    return [total + _neighbours(pairs) for total, pairs in zip(sums, wide, strict=True)]


def of_nibbles(sums: Values, words: Words, rows: Sequence[Memory]) -> Values:
    """Dot products of up to 8 words of 4-bit values, whose half sums fit into I16."""
    code = sums[0].code
    if _has_vnni(sums[0].code.cpu):
        return _added(partial(_vnni, "vpdpbusd"), I8, sums, words, rows)
    if code.cpu.has("dotprod"):
        return _added(_sdot, I8, sums, words, rows)
    halves = _added(lambda total, *two: total + _pairs(*two), I8, _zeros(sums, I16, 2), words, rows)
    ones = code.value(1, I16).spread(halves[0].lanes)
    return [total + _pairs(half, ones) for total, half in zip(sums, halves, strict=True)]


def _added(
    step: Callable[..., Value], kind: Kind, sums: Values, words: Words, rows: Sequence[Memory]
) -> Values:
    for place, word in enumerate(words):
        given = ((row.of(I32) + place).load().spread(word.lanes) for row in rows)
        sums = [
            step(total, word.bits_as(kind), x.bits_as(kind))
            for total, x in zip(sums, given, strict=True)
        ]
    return sums


def _zeros(sums: Values, kind: Kind, times: int = 1) -> Values:
    return [total.code.value(0, kind).spread(times * total.lanes) for total in sums]


def _has_vnni(cpu: Cpu) -> bool:
    return cpu.has("avx512vnni" if cpu.lanes == 16 else "avxvnni")


def _vnni(instruction: str, total: Value, weights: Value, x: Value) -> Value:
    lanes = total.code.cpu.lanes
    return _in_parts(f"llvm.x86.avx512.{instruction}.{32 * lanes}", lanes, I32, total, weights, x)


def _sdot(total: Value, weights: Value, x: Value) -> Value:
    return _in_parts("llvm.aarch64.neon.sdot.v4i32.v16i8", 4, I32, total, weights, x)


def _pairs(weights: Value, x: Value) -> Value:
    """Multiplies lanewise and adds adjacent pairs, at twice the bit width."""
    cpu, wider = x.code.cpu, I16 if x.kind == I8 else I32
    if not cpu.has("avx2"):
        return _neighbours(weights.to(wider) * x.to(wider))
    if cpu.lanes == 16:
        name = "avx512.pmaddubs.w.512" if x.kind == I8 else "avx512.pmaddw.d.512"
    else:
        name = "avx2.pmadd.ub.sw" if x.kind == I8 else "avx2.pmadd.wd"
    return _in_parts(f"llvm.x86.{name}", cpu.lanes, wider, weights, x)


def _in_parts(instruction: str, lanes: int, gives: Kind, *given: Value) -> Value:
    """Applies an instruction for `lanes` I32 lanes, splitting wider vectors."""
    first = given[0]
    if first.bits_as(I32).lanes == lanes:
        return first.code.call(instruction, first.bits_as(gives), *given)
    halves = zip(*map(Value.halves, given), strict=True)
    return Value.beside(*(_in_parts(instruction, lanes, gives, *half) for half in halves))


def _neighbours(vector: Value) -> Value:
    return vector.picked(range(0, vector.lanes, 2)) + vector.picked(range(1, vector.lanes, 2))
