"""Without --dedicated, all threads of a real node have one priority, which its role decides."""

import sys
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from digits import DIGITS
from swarm import Swarm

import p2pnet
from p2pnet.data.datasets import open_data
from p2pnet.platforms.priorities import LOW_NICENESS


def priorities_of_threads(pid: int) -> set[tuple[int, int]]:
    found = set()
    for thread in psutil.Process(pid).threads():
        with suppress(psutil.NoSuchProcess):
            task = psutil.Process(thread.id)
            found.add((task.nice(), task.ionice().ioclass))
    return found


@pytest.mark.skipif(sys.platform != "linux", reason="only there threads have a niceness")
@pytest.mark.parametrize("is_founder", [False, True])
def test_only_an_untrusted_node_computes_at_low_priority(tmp_path: Path, is_founder: bool) -> None:
    with Swarm(tmp_path) as swarm:
        swarm.env = {**swarm.env, "P2PNET_DEDICATED": "0"}
        node = swarm.join()
        (normal,) = priorities_of_threads(node.process.pid)
        assert normal[0] == psutil.Process().nice()
        with p2pnet.Client(data_dir=node.data_dir) as client:
            if is_founder:
                client.create_community("club")
            images, _ = open_data("digits:test")
            client.submit(DIGITS)(images[:1])
        low = max(normal[0], LOW_NICENESS), psutil.IOPRIO_CLASS_IDLE
        assert priorities_of_threads(node.process.pid) == {normal if is_founder else low}
