"""R12: fuzzes every parser of peers' bytes: DHT, membership, transport, logs and hosting.

100,000 frames are divided among `fuzz.parsers.PARSERS`, or 1,000,000 with `--as-written`.
Hypothesis draws the seeds, and each expands to 200 frames: noise, and samples mutated by byte,
protobuf field or value (then signed again). A parser may raise only its documented errors, and may
use 50 ms of CPU time per frame. A declared size over a limit must be refused before the data
arrives.
"""

from __future__ import annotations

import math
import resource
from typing import Any

import pytest
from fuzz.gateway_parsers import GATEWAY_PARSERS
from fuzz.hop_parsers import HOP_PARSERS
from fuzz.huge import HUGE, check_oversize
from fuzz.log_parsers import LOG_PARSERS
from fuzz.oracle import check_parser
from fuzz.parsers import PARSERS as NET_PARSERS
from fuzz.parsers import Parser
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import strategies as st
from scale import parts

PARSERS = (*NET_PARSERS, *LOG_PARSERS, *HOP_PARSERS, *GATEWAY_PARSERS)
FRAMES = 200  # per seed
SEEDS = 1 << 30  # seed range of each part, so that no frame repeats
KEPT_BYTES_MAX = 48 << 20  # allowed for all caches behind one parser
SENT: dict[str, int] = {}


def run(parser: Parser, frames: int, part: int) -> int:
    """Checks at least `frames` frames, and returns how many the parser refused."""
    refused: list[int] = []

    @settings(
        max_examples=math.ceil(frames / FRAMES),
        phases=[Phase.generate],
        derandomize=True,
        database=None,
        deadline=None,
        suppress_health_check=list(HealthCheck),
    )
    @given(st.integers(part * SEEDS, (part + 1) * SEEDS - 1))
    def batch(seed: int) -> None:
        refused.append(check_parser(parser, seed, FRAMES))

    batch()
    SENT[parser.name] = len(refused) * FRAMES
    assert SENT[parser.name] >= frames
    return sum(refused)


def peak_rss_bytes() -> int:
    """The peak memory of this process."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


@pytest.mark.parametrize("tenths", parts(10, as_written=100), ids=str)
@pytest.mark.parametrize("parser", PARSERS, ids=lambda parser: parser.name.replace(" ", "-"))
def test_r12_only_documented_errors_are_raised(parser: Parser, tenths: range, figure: Any) -> None:
    before = peak_rss_bytes()
    refused = run(parser, parser.share * len(tenths) // 10, part=min(tenths.start, 1))
    assert peak_rss_bytes() - before < KEPT_BYTES_MAX
    figure(f"R12 {parser.name}: {SENT[parser.name]} frames, {refused} refused, none else")


def test_r12_shares_add_up_to_a_hundred_thousand_frames() -> None:
    assert sum(parser.share for parser in PARSERS) >= 100_000


@pytest.mark.parametrize("name", HUGE)
def test_r12_oversized_input_is_refused_before_it_is_read(name: str) -> None:
    check_oversize(name)


class NeverRaisedError(Exception):
    """Replaces the library exception that a parser catches, which disables the guard."""


# The guard to remove, and the target at which that must be detected.
MUTANTS = {
    "kad-dht message": "p2pnet.base.keys.DecodeError",
    "DHT request": "p2pnet.dht.kademlia.MalformedError",
    "record set": "p2pnet.base.keys.DecodeError",
    "record": "p2pnet.base.keys.DecodeError",
    "manifest": "p2pnet.base.keys.InvalidSignature",
    "multiaddr as bytes": "p2pnet.net.multiaddr.ValueError",
    "stream that a peer opens": "p2pnet.net.streams.UnicodeDecodeError",
    "identify message": "p2pnet.base.keys.DecodeError",
    "session": "p2pnet.base.keys.DecodeError",
    "certificate": "p2pnet.net.identity.ValueError",
    "gossip request": "p2pnet.base.keys.DecodeError",
    "advert": "p2pnet.base.keys.DecodeError",
    "gossip answer": "p2pnet.gossip.membership.RemoteError",
    "answer to a reader": "p2pnet.log.replication.reader.RemoteError",
    "answer to a proposer": "p2pnet.log.replication.proposer.RemoteError",
    "entry in a store": "p2pnet.log.entries.DecodeError",
    "timestamp": "p2pnet.base.clock.MalformedError",
    "hop at a host": "p2pnet.base.keys.DecodeError",
    "tensor": "p2pnet.hops.tensors.zstandard.ZstdError",
    "introduction": "p2pnet.base.keys.DecodeError",
}


@pytest.mark.parametrize("name", MUTANTS)
def test_r12_mutant_without_a_guard(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    guard = MUTANTS[name]
    (parser,) = (parser for parser in PARSERS if parser.name == name)
    monkeypatch.setattr(guard, NeverRaisedError, raising=False)
    with pytest.raises(AssertionError, match=f"{parser.name}: .* on frame"):
        run(parser, parser.share, part=2)  # frames that no cache has seen


LIMITS = {
    "p2pnet.records.record.AUTHORS_MAX": "20,000 records",
    "p2pnet.net.streams._PROPOSALS_MAX": "proposals without an end",
    "p2pnet.gossip.messages.STATEMENTS_MAX": "100,000 statements",
    "p2pnet.gossip.statements.ADDRS_MAX": "a member record with 2,000 addresses",
}


@pytest.mark.parametrize("limit", LIMITS)
def test_r12_mutant_without_a_limit(monkeypatch: pytest.MonkeyPatch, limit: str) -> None:
    check_oversize(LIMITS[limit])
    monkeypatch.setattr(limit, 1 << 40)
    with pytest.raises(AssertionError, match=r": taken$"):
        check_oversize(LIMITS[limit])
