"""Hosts' reputations survive a restart of the orchestrator."""

from __future__ import annotations

import asyncio
import logging
from pathlib import Path

import pytest
from memory_client import MemorySession
from memory_swarm import MemorySwarm
from memory_wire import keypair_of
from small_network import submit, train

from p2pnet.base.datadir import write_whole
from p2pnet.base.versioned_files import seal
from p2pnet.errors import ResourceError
from p2pnet.verification import reputation_file
from p2pnet.verification.reputation import CONTRADICTED_MAX
from p2pnet.verification.reputation_file import SAVE_EVERY_S, PersistentReputation
from p2pnet.verification.verifier_shell import NodeVerifier

pytestmark = pytest.mark.runs_on("virtual asyncio")

GOOD, FAULTY, QUARRELSOME, NEW = (keypair_of(name).peer_id for name in ("g", "l", "q", "n"))


async def test_restarted_orchestrator_keeps_reputations(tmp_path: Path) -> None:
    async with MemorySwarm(tmp_path) as swarm:
        session, node = MemorySession(swarm), swarm["a"]
        network = await submit(session, node.peer_id, check="all")
        hosts = {location.host for location in (await session.status(network)).locations}
        await train(session, network, 6)
        verifier = node.orchestrator._verifier
        assert isinstance(verifier, NodeVerifier)
        rates = {host: verifier.reputation.rate(host) for host in hosts}
        assert max(rates.values()) < 1
        await node.run(node.orchestrator.close())
        again = PersistentReputation(node.directory / "hosts")
        assert {host: again.rate(host) for host in hosts} == rates


async def test_every_kind_of_record_is_saved(tmp_path: Path) -> None:
    first = PersistentReputation(tmp_path / "hosts")
    for _ in range(4):
        first.valid(GOOD)
        first.valid(FAULTY)
    first.invalid(FAULTY)
    others = [keypair_of(str(number)).peer_id for number in range(CONTRADICTED_MAX)]
    for other in others[:-1]:
        first.contradicts(QUARRELSOME, other)
    await first.save()
    again = PersistentReputation(tmp_path / "hosts")
    assert [again.rate(host) for host in (GOOD, FAULTY, NEW)] == [0.25, 1.0, 1.0]
    assert again.rate(NEW, registered=True) < again.rate(FAULTY, registered=True) == 1.0
    assert again.contradicts(QUARRELSOME, others[-1]) == tuple(others)


async def test_file_is_saved_periodically_and_bounded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reputation_file, "HOSTS_MAX", 2)
    first = PersistentReputation(tmp_path / "hosts")
    for host in (GOOD, NEW):
        first.valid(host)
    first.invalid(FAULTY)
    writing = asyncio.ensure_future(first.run())
    await asyncio.sleep(SAVE_EVERY_S + 1)
    writing.cancel()
    again = PersistentReputation(tmp_path / "hosts")  # has the faulty host, and the newest others
    assert [again.rate(host) < 1 for host in (GOOD, NEW)] == [False, True]
    assert again.rate(FAULTY, registered=True) == 1.0


async def test_damaged_file_is_ignored_with_a_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "hosts"
    first = PersistentReputation(file)
    first.valid(GOOD)
    await first.save()
    file.write_bytes(file.read_bytes()[:-1] + b"?")
    with caplog.at_level(logging.WARNING):
        assert PersistentReputation(file).rate(GOOD) == 1.0
    assert "all hosts are verified as if new: it is damaged" in caplog.text


def test_newer_file_is_ignored_but_not_overwritten(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    file = tmp_path / "hosts"
    file.write_bytes(newer := seal(b"seen", 200, b"?"))
    known = PersistentReputation(file)
    known.valid(GOOD)
    assert "written by a newer p2pnet" in caplog.text
    with pytest.raises(ResourceError, match="written by a newer p2pnet"):
        write_whole(file, known._sealed())
    assert file.read_bytes() == newer


async def test_failed_save_is_a_warning_and_is_retried(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def full(path: Path, data: bytes) -> None:
        raise ResourceError("the disk is full")

    known = PersistentReputation(tmp_path / "hosts")
    known.valid(GOOD)
    with monkeypatch.context() as patch:
        patch.setattr(reputation_file, "write_whole", full)
        await known.save()
    assert "will be verified as if new: the disk is full" in caplog.text
    await known.save()
    assert PersistentReputation(tmp_path / "hosts").rate(GOOD) == known.rate(GOOD) < 1
