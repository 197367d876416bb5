"""No directory, user name or URL's secret reaches other nodes' disks or exported files."""

from __future__ import annotations

import json
import re
import shutil
import threading
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import NoReturn

import numpy as np
import pytest
import zstandard
from charter_club import STEP, founded
from data_contributions import community
from failing_hosts import Broken, break_hosts, outcome
from job_swarm import FedSwarm, data, submitted
from record_samples import written
from released_models import model as model
from released_models import trained

from p2pnet.training import job_feeder

pytestmark = pytest.mark.runs_on("virtual asyncio")

MARKER = "zq7marker"
RECORDS = [{"prompt": f"{number}+1=", "completion": "more"} for number in range(8)]


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (path := tmp_path / MARKER).mkdir()
    monkeypatch.setenv("HOME", str(path))
    return path


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    written(tmp_path / "web.jsonl", *RECORDS)
    handler = partial(SimpleHTTPRequestHandler, directory=str(tmp_path))
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield f"http://127.0.0.1:{server.server_port}/web.jsonl?key={MARKER}/a.{MARKER}.b"
        server.shutdown()


def files_with_marker(directory: Path) -> list[Path]:
    def contents(data: bytes) -> Iterator[bytes]:
        yield data
        for frame in re.finditer(re.escape(zstandard.FRAME_HEADER), data):
            with suppress(zstandard.ZstdError):
                yield zstandard.ZstdDecompressor().decompressobj().decompress(data[frame.start() :])

    files = [path for path in directory.rglob("*") if path.is_file()]
    assert files
    return [f for f in files if any(MARKER.encode() in each for each in contents(f.read_bytes()))]


async def test_datasets_and_proposals(tmp_path: Path, home: Path, url: str) -> None:
    written(home / "diary.jsonl", *RECORDS)
    (home / "notes.txt").write_text("Dear diary. " * 20)
    np.savez(home / "table.npz", x=data()[0], y=data()[1])
    sources = {
        f"{home}/diary.jsonl": "diary.jsonl",
        f"{home}/*.jsonl": "*.jsonl",
        f"file://{home}/table.npz": "table.npz",
        f"text:{home}/notes.txt": "text:notes.txt",
        f"text:{home}": "text:home",
        url: url.partition("?")[0],
    }
    async with community(tmp_path / "swarm") as club:
        for number, (ref, source) in enumerate(sources.items()):
            assert (await club.eve.register_data(f"data{number}", ref))["source"] == source
        await club.propose(add_data=[url, f"text:{home}"])
        assert [await club.eve.dataset(name) for name in ("web", "home")]
    assert not files_with_marker(tmp_path / "swarm")


@pytest.mark.parametrize("failing", [(Broken, "do_forward"), (job_feeder, "strategy_of")])
async def test_reasons_in_the_log(
    tmp_path: Path, home: Path, monkeypatch: pytest.MonkeyPatch, failing: tuple[object, str]
) -> None:
    def fail(*given: object) -> NoReturn:
        raise RuntimeError(f"cannot read {home}/kernel.so")

    async with FedSwarm(tmp_path / "swarm", "ab", state_url=(tmp_path / "swarm").as_uri()) as swarm:
        monkeypatch.setattr(*failing, fail)
        break_hosts(swarm, "ab")
        assert "cannot read <path>" in await outcome(await submitted(swarm), "detached")
    assert not files_with_marker(tmp_path / "swarm")


@pytest.mark.more
async def test_models_jobs_releases_and_exports(
    tmp_path: Path, home: Path, url: str, model: Path
) -> None:
    local = Path(shutil.copytree(model, home / "tiny"))
    for name, paths in {
        "config.json": {"_name_or_path": str(local), "vision_config": {"tower": f"{home}/clip"}},
        "tokenizer_config.json": {"name_or_path": f"../{MARKER}/a", "vocab_file": f"{home}/v"},
    }.items():
        (local / name).write_text(json.dumps(json.loads((local / name).read_text()) | paths))
    written(diary := home / "diary.jsonl", *RECORDS)
    (exported := tmp_path / "exported").mkdir()
    async with founded(tmp_path / "swarm") as club:
        adapter = await trained(club, local)
        await club.decide(release=STEP, of=adapter.name)
        await club.ann.import_model(local, name="lm")  # is recognized as the same
        await adapter.begin_job([str(diary), f"{url}#weight=2"], validation=str(diary))
        release = await club.eve.network(club.charter)
        await release.export(exported / "adapter")
        for name in ("merged", "merged.gguf"):
            await release.export(exported / name, merge=True)
    assert not files_with_marker(tmp_path / "swarm") + files_with_marker(exported)
