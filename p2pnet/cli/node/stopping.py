"""Stops the local node, and waits until it has ended."""

from __future__ import annotations

import time
from contextlib import closing, suppress
from pathlib import Path

import psutil

from p2pnet.base.datadir import SHARED_DIRECTORY_ADVICE, DataDir, DataDirInUseError
from p2pnet.base.progress import ProgressDeadline
from p2pnet.base.waits import working
from p2pnet.cli.options import query
from p2pnet.errors import P2PNetError, ResourceError
from p2pnet.node.timings import DRAIN_WAIT_S
from p2pnet.v1.control_pb2 import LeaveReply, LeaveRequest

POLL_S = 0.1
BUSY_SHARE_MIN = 0.05  # of a CPU; the timers of a node that hangs take less
STOP_S_MAX = 600.0  # for a node that computes without end
SAME_START_S = 2.0  # the system's estimate of its boot time varies


def stop_node(data_dir: Path) -> None:
    """Returns once no node runs in the data dir, and the process that it ran in has ended.

    A slow machine needs long to finish a step and save its states, so its CPU time is progress.

    Raises:
        ResourceError: the node does not stop.
    """
    began, is_asked, process = time.monotonic(), False, None
    deadline = ProgressDeadline(began, DRAIN_WAIT_S, BUSY_SHARE_MIN)
    with working("stopping the node"):
        while (cpu_s := _cpu_s(process)) is not None or _is_locked(data_dir):
            deadline.advance_to(now := time.monotonic(), cpu_s or 0.0)
            if deadline.is_expired(now) or now > began + STOP_S_MAX:
                which = "its process" if process is None else f"the process {process.pid}"
                advice = ", and then go on" if is_asked else f"; {SHARED_DIRECTORY_ADVICE}"
                raise ResourceError(f"the node in {data_dir} does not stop: end {which}{advice}")
            if not is_asked and (reply := _ask_to_leave(data_dir)) is not None:
                is_asked, process = True, _process_of(reply)
            time.sleep(POLL_S)


def _ask_to_leave(data_dir: Path) -> LeaveReply | None:
    """None if the node does not answer, as when it is starting or stopping."""
    with suppress(P2PNetError), query(data_dir) as client:
        return client.run(client.session.ask_node(LeaveRequest()), DRAIN_WAIT_S)
    return None


def _process_of(reply: LeaveReply) -> psutil.Process | None:
    """None if it has ended, or cannot be seen from here."""
    with suppress(psutil.Error):
        if (
            abs((process := psutil.Process(reply.pid)).create_time() - reply.created_at)
            < SAME_START_S
        ):
            return process
    return None


def _cpu_s(process: psutil.Process | None) -> float | None:
    """None once the process has ended, even if its parent has not noticed."""
    with suppress(psutil.Error):
        if process is not None and process.is_running() and not _is_zombie(process):
            times = process.cpu_times()
            return times.user + times.system
    return None


def _is_zombie(process: psutil.Process) -> bool:
    """Linux reports the main thread's state, while the other threads may still be ending."""
    return process.status() == psutil.STATUS_ZOMBIE and process.num_threads() <= 1


def _is_locked(data_dir: Path) -> bool:
    with closing(DataDir(data_dir)) as data:
        try:
            data.open()
        except DataDirInUseError:
            return True
    return False
