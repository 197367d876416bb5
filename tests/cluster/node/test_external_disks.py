"""Data dirs on real exFAT and NTFS file systems. Mounting them needs root and FUSE."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from swarm import LOOPBACK, Swarm

pytestmark = pytest.mark.more

FORMATS = {"exFAT": (["mkfs.exfat"], "exfat-fuse"), "NTFS": (["mkfs.ntfs", "-Q"], "ntfs-3g")}


def run(*command: object) -> str:
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=True)
    return done.stdout.strip()


@pytest.fixture(params=FORMATS)
def disk(request: pytest.FixtureRequest) -> Iterator[Path]:
    """A disk mounted for all users, in a directory named after its file system."""
    mkfs, driver = FORMATS[request.param]
    if os.geteuid() or not all(map(shutil.which, (mkfs[0], f"mount.{driver}", "losetup"))):
        pytest.skip("needs root, and Debian's exfatprogs, exfat-fuse and ntfs-3g")
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory(dir="/tmp")))
        home.chmod(0o755)
        image, point = home / "image", home / request.param
        point.mkdir()
        with image.open("wb") as file:
            file.truncate(64 << 20)
        try:
            device = run("losetup", "--find", "--show", image)
            stack.callback(run, "losetup", "--detach", device)
            run(*mkfs, device)
            run("mount", "-t", driver, device, point)
        except subprocess.CalledProcessError as error:
            pytest.skip(f"this machine cannot mount a disk image: {error.stderr}")
        stack.callback(run, "umount", point)
        yield point


def test_advised_remount_makes_the_disk_work(disk: Path, tmp_path: Path) -> None:
    data_dir = disk / "node"
    with Swarm(tmp_path) as swarm:
        refused = swarm.cli("join", "--no-lan", "--listen", LOOPBACK, "--data-dir", str(data_dir))
        assert f"({disk.name})" in refused.sentence()
        assert f"({disk.name})" in swarm.cli("doctor", "--data-dir", str(data_dir)).out
        (advice,) = re.findall(r"`(sudo umount .*?)`", refused.sentence())
        run("sh", "-c", advice.replace("sudo ", ""))

        node = swarm.join("--no-lan", data_dir=data_dir)
        network = node.client.submit("digits")
        network.train("digits:train", epochs=1)
        digest = network.digest()
        node.leave()
        again = swarm.join("--no-lan", data_dir=data_dir)
        assert again.peer_id == node.peer_id
        assert again.client.network("digits").digest() == digest
        again.leave()
