"""Sums of products of integers, by the instructions that a CPU has for them; all give the same.

A *word* is a vector of I32, whose lanes are outputs. Each has the weights of 4 columns as bytes, or
of 2 as I16. A *row* has as many signed values for each word. Both functions return `sums`, one for
each row, plus the products of all words with it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial

from p2pnet.features.language.kernels.codegen import I8, I16, I32, Cpu, Kind, Memory, Value

Values = Sequence[Value]
Words = Iterable[Value]


def of_shorts(sums: Values, words: Words, rows: Sequence[Memory]) -> Values:
    """Of I16. The results must fit into I32; on the way there, sums may overflow."""
    if _has_vnni(sums[0].code.cpu):
        return _added(partial(_vnni, "vpdpwssd"), I16, sums, words, rows)
    if sums[0].code.cpu.has("avx2"):
        return _added(lambda total, *two: total + _pairs(*two), I16, sums, words, rows)
    wide = _zeros(sums, I32, 2)
    wide = _added(lambda total, w, x: total + w.to(I32) * x.to(I32), I16, wide, words, rows)
    return [total + _neighbours(it) for total, it in zip(sums, wide, strict=True)]


def of_nibbles(sums: Values, words: Words, rows: Sequence[Memory]) -> Values:
    """Of up to 8 words whose bytes are below 16: then halves of a sum fit into I16."""
    code = sums[0].code
    if _has_vnni(sums[0].code.cpu):
        return _added(partial(_vnni, "vpdpbusd"), I8, sums, words, rows)
    if code.cpu.has("dotprod"):
        return _added(_sdot, I8, sums, words, rows)
    halves = _added(lambda total, *two: total + _pairs(*two), I8, _zeros(sums, I16, 2), words, rows)
    ones = code.value(1, I16).spread(halves[0].shards)
    return [total + _pairs(it, ones) for total, it in zip(sums, halves, strict=True)]


def _added(
    step: Callable[..., Value], kind: Kind, sums: Values, words: Words, rows: Sequence[Memory]
) -> Values:
    for place, word in enumerate(words):
        given = ((row.of(I32) + place).load().spread(word.shards) for row in rows)
        sums = [
            step(total, word.bits_as(kind), x.bits_as(kind))
            for total, x in zip(sums, given, strict=True)
        ]
    return sums


def _zeros(sums: Values, kind: Kind, times: int = 1) -> Values:
    return [it.code.value(0, kind).spread(times * it.shards) for it in sums]


def _has_vnni(cpu: Cpu) -> bool:
    return cpu.has("avx512vnni" if cpu.shards == 16 else "avxvnni")


def _vnni(instruction: str, total: Value, weights: Value, x: Value) -> Value:
    shards = total.code.cpu.shards
    return _in_parts(f"llvm.x86.avx512.{instruction}.{32 * shards}", shards, I32, total, weights, x)


def _sdot(total: Value, weights: Value, x: Value) -> Value:
    return _in_parts("llvm.aarch64.neon.sdot.v4i32.v16i8", 4, I32, total, weights, x)


def _pairs(weights: Value, x: Value) -> Value:
    """The sums of the products in lanes 0 and 1, 2 and 3, and so on, with twice the bits."""
    cpu, wider = x.code.cpu, I16 if x.kind == I8 else I32
    if not cpu.has("avx2"):
        return _neighbours(weights.to(wider) * x.to(wider))
    if cpu.shards == 16:
        name = "avx512.pmaddubs.w.512" if x.kind == I8 else "avx512.pmaddw.d.512"
    else:
        name = "avx2.pmadd.ub.sw" if x.kind == I8 else "avx2.pmadd.wd"
    return _in_parts(f"llvm.x86.{name}", cpu.shards, wider, weights, x)


def _in_parts(instruction: str, shards: int, gives: Kind, *given: Value) -> Value:
    """An instruction for vectors of so many I32, applied to such or wider ones."""
    first = given[0]
    if first.bits_as(I32).shards == shards:
        return first.code.call(instruction, first.bits_as(gives), *given)
    halves = zip(*map(Value.halves, given), strict=True)
    return Value.beside(*(_in_parts(instruction, shards, gives, *it) for it in halves))


def _neighbours(vector: Value) -> Value:
    return vector.picked(range(0, vector.shards, 2)) + vector.picked(range(1, vector.shards, 2))
