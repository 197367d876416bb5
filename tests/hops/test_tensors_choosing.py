"""The `auto` codec picks whichever is faster according to infrequent measurements."""

from __future__ import annotations

from p2pnet.hops.tensors import SAMPLE_EVERY, CodecChooser

MB = 1 << 20
TENSOR = 128 << 10


def chooser(line_bytes_s: float, *, left: float, pack_bytes_s: float = 400 * MB) -> CodecChooser:
    """A chooser that has sent a few tensors over a link, and has sampled one."""
    codecs = CodecChooser()
    codecs.delivered("b", 100, 0.05)
    for _ in range(3):
        codecs.delivered("b", TENSOR, 0.05 + TENSOR / line_bytes_s)
    if codecs.wants_sample("b", "edge", TENSOR):
        codecs.sampled("edge", 64 << 10, left, (64 << 10) / pack_bytes_s)
    return codecs


def test_slow_link_gets_compression() -> None:
    assert chooser(10 * MB, left=0.5).compresses("b", "edge", TENSOR)
    assert not chooser(10 * MB, left=0.97).compresses("b", "edge", TENSOR)


def test_fast_link_gets_no_compression() -> None:
    assert not chooser(900 * MB, left=0.1).compresses("b", "edge", TENSOR)
    assert not chooser(200 * MB, left=0.6).compresses("b", "edge", TENSOR)


def test_nothing_is_compressed_before_the_first_measurement() -> None:
    codecs = CodecChooser()
    assert not codecs.wants_sample("b", "edge", TENSOR)
    assert not codecs.compresses("b", "edge", TENSOR)
    codecs.delivered("b", TENSOR, 1.0)
    assert codecs.wants_sample("b", "edge", TENSOR)
    assert not codecs.compresses("b", "edge", TENSOR)


def test_small_tensors_are_sent_raw() -> None:
    codecs = chooser(1 * MB, left=0.1)
    assert codecs.compresses("b", "edge", TENSOR)
    assert not codecs.compresses("b", "edge", 1000)
    assert not codecs.wants_sample("b", "edge", 1000)


def test_samples_are_rare() -> None:
    codecs = chooser(10 * MB, left=0.5)
    samples = 0
    for _ in range(10 * SAMPLE_EVERY):
        if codecs.wants_sample("b", "edge", TENSOR):
            samples += 1
            codecs.sampled("edge", 64 << 10, 0.5, 0.0002)
    assert samples in (9, 10)


def test_link_too_fast_for_any_ratio_is_rarely_sampled() -> None:
    codecs = chooser(2000 * MB, left=0.0)
    assert not any(codecs.wants_sample("b", "other", TENSOR) for _ in range(5 * SAMPLE_EVERY))


def test_delayed_replies_are_not_mistaken_for_a_slow_link() -> None:
    """If a host delays its replies, the fastest recent delivery determines the bandwidth."""
    codecs = chooser(900 * MB, left=0.1)
    for _ in range(5):
        codecs.delivered("b", TENSOR, 2.0)
    assert not codecs.compresses("b", "edge", TENSOR)
    for _ in range(20):
        codecs.delivered("b", TENSOR, 2.0)  # the link has become slow
    assert codecs.compresses("b", "edge", TENSOR)


def test_choice_follows_changes_in_compressibility() -> None:
    codecs = chooser(10 * MB, left=1.0)
    assert not codecs.compresses("b", "edge", TENSOR)
    for _ in range(20):
        codecs.sampled("edge", 64 << 10, 0.2, 0.0002)
    assert codecs.compresses("b", "edge", TENSOR)


def test_tables_are_bounded() -> None:
    codecs = CodecChooser()
    for number in range(6000):
        codecs.delivered(f"peer{number}", TENSOR, 0.1)
        codecs.delivered(f"peer{number}", 10, 0.1)
        codecs.sampled(f"edge{number}", 1000, 0.5, 0.001)
    assert len(codecs._rates) <= 1024
    assert len(codecs._rtt_s) <= 1024
    assert len(codecs._edges) <= 4096
