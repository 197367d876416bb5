"""The cost of reading remote data and of storing states.

Training reads the same samples from memory, a file, the web, an object store and peers. States of
64 MiB are written to a directory and an object store, and compared with plain writes.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import os
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import obstore
from moto.server import ThreadedMotoServer

import p2pnet
from benchmarks.processes import Processes
from benchmarks.runtime.data_parallel import Pinned, Rates
from benchmarks.runtime.nodes import SGD, SNAPSHOT_EVERY, WIDTH, chain_of
from benchmarks.runtime.results import P2PNET, Goal, Line, Results, Run, summarize
from benchmarks.runtime.steps import mean_s
from p2pnet.data.datasets import batches
from p2pnet.net.object_store import open_bucket
from p2pnet.storage.blob_store import open_state

BATCH, SAMPLES = 256, 256 * 24
STATE_BYTES, STATES = 64 << 20, 3
MEMORY, PLAIN, SELDOM = "memory", "plain", "no commits"
COMMITTED = 20  # steps between two commits, the default


def measure(directory: Path, run: Run) -> Results:
    """Measures the variants in alternating rounds. Raises `processes.Failed`."""
    read: Rates = defaultdict(list)
    written: dict[str, Rates] = {"directory": defaultdict(list), "bucket": defaultdict(list)}
    commits: Rates = defaultdict(list)
    rng = np.random.default_rng(1)
    x = rng.standard_normal((SAMPLES, WIDTH)).astype(np.float32)
    np.savez(directory / "data.npz", x=x, y=x)
    with Processes(directory) as processes, _served(directory) as web, _bucket() as bucket:
        obstore.put(open_bucket(bucket)._store, "data.npz", (directory / "data.npz").read_bytes())
        swarm = Pinned(processes, directory, 2)
        swarm.submit(chain_of("read", 2, optimizer=SGD))
        for every in (COMMITTED, SNAPSHOT_EVERY):
            spec = chain_of(f"mlp-{every}", 8, activation="ReLU", optimizer=SGD)
            swarm.submit({**spec, "cut_every": every})
            mean_s(swarm.client, f"mlp-{every}", BATCH, run.size(COMMITTED, 1))
        with p2pnet.Client(data_dir=swarm.data_dir(0)) as client:
            network = client.network("read")
            client.register_data("kept", (x, x))
            sources = {
                "file": f"file://{directory}/data.npz",
                "web": f"{web}/data.npz",
                "S3": f"{bucket}/data.npz",
                "peers": "kept",
            }
            for _ in range(run.rounds):
                read[MEMORY].append(_trained(network, (x, x)))
                for where, ref in sources.items():
                    read[where].append(_trained(network, client.samples(ref)))
        for _ in range(run.rounds):
            for who, every in ((P2PNET, COMMITTED), (SELDOM, SNAPSHOT_EVERY)):
                seconds = mean_s(swarm.client, f"mlp-{every}", BATCH, run.size(3 * COMMITTED, 1))
                commits[who].append(BATCH / seconds)
            _states(written["directory"], f"file://{directory}/states", _write_directly)
            _states(written["bucket"], f"{bucket}/states", _put_directly)
    lines = [
        Line(
            f"training from {where}",
            "samples/s",
            _figures({P2PNET: read[where], MEMORY: read[MEMORY]}),
            MEMORY,
            Goal(ratio_min=0.95),
        )
        for where in sources
    ]
    what = f"MLP 8 x 1024, batch {BATCH}, a commit every {COMMITTED} steps"
    lines.append(Line(what, "samples/s", _figures(commits), SELDOM, Goal(ratio_min=0.95)))
    lines += [
        Line(f"states into a {where}", "MB/s", _figures(rates), PLAIN, Goal(ratio_min=0.8))
        for where, rates in written.items()
    ]
    return Results(lines, samples={"read": dict(read), "commits": dict(commits), **written})


def _figures(rates: Rates) -> dict[str, Any]:
    return {who: summarize(found) for who, found in rates.items()}


def _trained(network: p2pnet.Network, data: tuple[Any, Any]) -> float:
    """Samples per second in the second epoch."""
    found = network.train(lambda epoch: batches(*data, BATCH, 0, epoch), epochs=2)
    return float(found[-1]["samples_per_s"])


def _states(rates: Rates, url: str, write_directly: Callable[[str, str, bytes], None]) -> None:
    """Measures MB/s for storing new states, by p2pnet and by a plain write."""
    store = open_state(url, 64 << 30)
    for _ in range(STATES):
        for who in (P2PNET, PLAIN):
            data = os.urandom(STATE_BYTES)
            digest = hashlib.sha256(data).hexdigest()  # untimed: hosts have it anyway
            began = time.perf_counter()
            if who == PLAIN:
                write_directly(url, digest, data)
            else:
                store.put(data, digest)
            rates[who].append(len(data) / 1e6 / (time.perf_counter() - began))
            store.drop(digest)


def _write_directly(url: str, name: str, data: bytes) -> None:
    with Path(url.removeprefix("file://"), name).open("wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())


def _put_directly(url: str, name: str, data: bytes) -> None:
    obstore.put(open_bucket(url)._store, name, data)


@contextmanager
def _served(directory: Path) -> Iterator[str]:
    """Serves a directory over HTTP; yields its URL."""
    handler = functools.partial(_SilentHandler, directory=str(directory))
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://127.0.0.1:{server.server_port}"
        server.shutdown()


class _SilentHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        pass


@contextmanager
def _bucket() -> Iterator[str]:
    """Runs a local object store; yields a bucket's URL."""
    logging.getLogger("werkzeug").setLevel(logging.ERROR)
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    os.environ |= {
        "AWS_ENDPOINT_URL": f"http://{host}:{port}",
        "AWS_ACCESS_KEY_ID": "benchmark",
        "AWS_SECRET_ACCESS_KEY": "benchmark",
        "AWS_REGION": "us-east-1",
    }
    import boto3

    boto3.client("s3").create_bucket(Bucket="benchmark")
    yield "s3://benchmark"
    server.stop()
