"""Builds the wheel, installs it into an empty environment, and runs it outside the checkout.

Only p2pnet comes from the wheel. Its dependencies are borrowed from the tests' environment, so that
nothing is downloaded.
"""

from __future__ import annotations

import json
import os
import select
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from importlib.metadata import distribution
from pathlib import Path

import pytest

from p2pnet import Client
from p2pnet.base.keys import sha256

pytestmark = pytest.mark.more

ROOT = Path(__file__).resolve().parents[2]
SOURCES = (
    "pyproject.toml", "setup.py", "MANIFEST.in", "README.md", "LICENSE", "bootstrap_peers.txt",
    "proto", "p2pnet",
)  # fmt: skip
REMOVED_MODULE = "p2pnet/training/removed.py"
LIGHT_BYTES_MAX = 150_000_000
RUN_S = 120.0  # only a bug reaches this deadline


def environment(home: Path) -> dict[str, str]:
    """An environment without the checkout on the path, and without the user's p2pnet settings."""
    kept = {
        key: value
        for key, value in os.environ.items()
        if not key.startswith("P2PNET_") and key != "PYTHONPATH"
    }
    return {**kept, "HOME": str(home), "P2PNET_ALLOW_SLEEP": "1", "P2PNET_PROGRESS": "0"}


def run(home: Path, *command: str | Path) -> str:
    """Runs a command in `home` and returns its stdout. Fails with its whole output."""
    done = subprocess.run(
        command, env=environment(home), cwd=home, capture_output=True, text=True, timeout=RUN_S
    )
    assert done.returncode == 0, f"{command}\n{done.stdout}\n{done.stderr}"
    return done.stdout


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory outside the checkout."""
    return tmp_path_factory.mktemp("wheel")


@pytest.fixture(scope="module")
def wheel(home: Path) -> Path:
    """The wheel, built from a copy without generated files, but with an older build's module."""
    source = home / "source"
    source.mkdir()
    generated = shutil.ignore_patterns("__pycache__", "*_pb2*.py*")
    for name in SOURCES:
        if (ROOT / name).is_dir():
            shutil.copytree(ROOT / name, source / name, ignore=generated)
        else:
            shutil.copy(ROOT / name, source / name)
    (source / "p2pnet" / "bootstrap_peers.txt").unlink(missing_ok=True)
    left_over = source / "build" / "lib" / REMOVED_MODULE
    left_over.parent.mkdir(parents=True)
    left_over.touch()
    run(home, sys.executable, "-m", "build", "--wheel", "--no-isolation", "-o", home, source)
    (built,) = home.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def installed(home: Path, wheel: Path) -> Path:
    """The bin directory of an environment that has p2pnet only from the wheel."""
    place = home / "venv"
    venv.create(place, with_pip=False)
    binaries = place / "bin"
    quietly = ("--quiet", "--disable-pip-version-check")
    pip = (sys.executable, "-m", "pip", "--python", binaries / "python", "install", *quietly)
    run(home, *pip, "--no-deps", "--no-index", wheel)
    # A directory that a .pth file names is searched last, and its own .pth files (an
    # editable p2pnet among them) are not read.
    packages = place / "lib" / f"python{sysconfig.get_python_version()}" / "site-packages"
    (packages / "borrowed.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return binaries


def test_the_wheel_has_no_module_of_an_earlier_build(wheel: Path) -> None:
    with zipfile.ZipFile(wheel) as archive:
        assert REMOVED_MODULE not in archive.namelist()


def test_the_wheel_contains_the_runtime_files_and_nothing_else(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    for needed in (
        "p2pnet/v1/vnode_pb2.py",
        "p2pnet/bootstrap_peers.txt",
        "p2pnet/py.typed",
        "p2pnet/dashboard/static/dashboard.html",
        "p2pnet/dashboard/static/dashboard.css",
        "p2pnet/dashboard/static/dashboard.js",
    ):
        assert needed in names
    assert not [name for name in names if name.endswith("_pb2_grpc.py")]
    tops = {name.partition("/")[0] for name in names}
    assert all(top == "p2pnet" or top.startswith("p2pnet-") for top in tops), tops


def test_join_and_members_from_the_wheel(home: Path, installed: Path) -> None:
    where = run(home, installed / "python", "-c", "import p2pnet; print(p2pnet.__file__)")
    assert Path(where.strip()).is_relative_to(installed.parent)

    command = installed / "p2pnet"
    node = subprocess.Popen(
        [command, "join", "--listen", "/ip4/127.0.0.1/tcp/0", "--until-eof", "--json"],
        env=environment(home), cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
    )  # fmt: skip
    with node:
        try:
            assert node.stdout is not None
            assert select.select([node.stdout], [], [], RUN_S)[0], "the node said nothing"
            ready = json.loads(node.stdout.readline())
            assert ready["event"] == "ready"
            assert ready["data_dir"] == str(home / ".p2pnet")
            members = json.loads(run(home, command, "members", "--json"))
            assert [row["peer_id"] for row in members] == [ready["peer_id"]]
            left, _ = node.communicate(timeout=RUN_S)  # closes its stdin
            assert json.loads(left) == {"event": "left"}
            assert node.returncode == 0
        finally:
            if node.poll() is None:
                node.kill()


@pytest.fixture(scope="module")
def light(home: Path, wheel: Path) -> Path:
    """A virtual environment with the wheel and only the packages of requirements-light.txt."""
    place = home / "light"
    venv.create(place, with_pip=False)
    pip = (sys.executable, "-m", "pip", "--python", place / "bin" / "python", "install", "--quiet")
    run(home, *pip, "--no-deps", "--no-index", "--no-compile", wheel)
    packages = place / "lib" / f"python{sysconfig.get_python_version()}" / "site-packages"
    lines = (ROOT / "requirements-light.txt").read_text().splitlines()
    for name in (line for line in lines if line[:1].isalpha() and ";" not in line):
        for file in distribution(name).files or ():
            if file.suffix != ".pyc" and ".." not in file.parts:
                (packages / file).parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(file.locate(), packages / file)
    return place


def test_a_light_install_joins_stores_and_says_what_it_lacks(home: Path, light: Path) -> None:
    command, data_dir = light / "bin" / "p2pnet", home / "light-node"
    here = ("--data-dir", data_dir)
    (home / "nobody.txt").touch()
    join = (
        command, "join", *here, "--listen", "/ip4/127.0.0.1/tcp/0", "--no-lan", "--no-port-mapping",
        "--bootstrap", "nobody.txt", "--until-eof", "--json",
    )  # fmt: skip

    def error_of(*args: str | Path) -> str:
        done = subprocess.run(
            args, env=environment(home), cwd=home, capture_output=True, text=True, timeout=RUN_S
        )
        assert done.returncode == 1
        (line,) = done.stderr.splitlines()
        return line

    assert "`pip install .`" in error_of(*join, "--memory", "1GiB")
    with subprocess.Popen(
        join, env=environment(home), cwd=home, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as node:
        assert node.stdout is not None
        peer_id = json.loads(node.stdout.readline())["peer_id"]
        (row,) = json.loads(run(home, command, "members", "--json", *here))
        assert (row["peer_id"], row["capabilities"]["memory_bytes"]) == (peer_id, 0)
        assert "there is no network 'digits'" in error_of(command, "whereis", "digits", *here)
        for needs_more in (("submit", "digits"), ("top", "--json")):
            assert "`pip install .`" in error_of(command, *needs_more, *here)
        with Client(data_dir=data_dir) as client:
            blob, session = bytes(100_000), client.session
            client.run(session.put_blob(peer_id, blob, network_id="0" * 32, timeout_s=RUN_S))
            assert client.run(session.get_blob(peer_id, sha256(blob), timeout_s=RUN_S)) == blob
            link = client.create_community("club", private=False)["link"]
        assert json.loads(node.stdout.readline())["event"] == "community"
        assert json.loads(run(home, command, "invite", "--json", *here))["link"] == link
        visitor = ("--bootstrap", link, "--data-dir", home / "visitor", "--json")
        assert json.loads(run(home, command, "community", "show", *visitor))["name"] == "club"
        volunteer = (command, "join", link, "--data-dir", home / "volunteer", *join[4:8])
        with subprocess.Popen(
            (*volunteer, "--until-eof", "--json"), env=environment(home), cwd=home,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE,
        ) as member:  # fmt: skip
            assert member.stdout is not None
            assert json.loads(member.stdout.readline())["community"]["name"] == "club"
            assert json.loads(member.stdout.readline())["role"] == "router"
            member.communicate(timeout=RUN_S)
        node.communicate(timeout=RUN_S)  # closes its stdin, so that it leaves
    assert node.returncode == 0
    files = (path for path in (light / "lib").rglob("*") if path.is_file())
    assert sum(path.stat().st_size for path in files) <= LIGHT_BYTES_MAX
