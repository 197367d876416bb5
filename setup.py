"""Builds the protobuf code; everything else about the package is in pyproject.toml."""

import re
import shutil
import sys
from pathlib import Path

from setuptools import find_packages, setup

ROOT = Path(__file__).resolve().parent


def generate() -> None:
    """Writes `p2pnet/v1/*_pb2.py[i]` from `proto/`. They are built, never edited or committed.

    There are no gRPC stubs, since `p2pnet.net.rpc` finds methods in the services' descriptors.

    Also puts the bootstrap list, which people edit at the top of the repo, where it is packaged.
    """
    import grpc_tools
    from grpc_tools import protoc

    sources = sorted((ROOT / "proto").rglob("*.proto"))
    package = ROOT / "p2pnet" / "v1"
    package.mkdir(exist_ok=True)
    well_known = Path(grpc_tools.__file__).parent / "_proto"
    code = protoc.main(
        ["protoc", f"-I{ROOT / 'proto'}", f"-I{well_known}", f"--python_out={ROOT}",
         f"--pyi_out={ROOT}", *map(str, sources)]
    )  # fmt: skip
    if code != 0:
        sys.exit(f"protoc failed with exit code {code}: see its messages above")
    shutil.copyfile(ROOT / "bootstrap_peers.txt", ROOT / "p2pnet" / "bootstrap_peers.txt")
    (package / "__init__.py").write_text(_PACKAGE)
    for source in sources:
        _say_replies(source, package / f"{source.stem}_pb2.pyi")


_PACKAGE = '''"""The protocol p2pnet.v1, generated from proto/."""

from typing import Generic, TypeVar

from google.protobuf.message import Message

ReplyT = TypeVar("ReplyT", bound=Message)


class Asks(Message, Generic[ReplyT]):
    """A request, and what answers it. Only type checkers know that requests are of this class."""
'''
_RPC = re.compile(r"rpc \w+\((?:stream )?(\w+)\) returns \((?:stream )?(\w+)\)")


def _say_replies(source: Path, stub: Path) -> None:
    """Has a request's type say what answers it: each belongs to one method."""
    text = stub.read_text()
    for request, reply in _RPC.findall(source.read_text()):
        head = f"class {request}("
        text = text.replace(f"{head}_message.Message)", f"{head}_Asks[{reply}])")
    stub.write_text(f"from p2pnet.v1 import Asks as _Asks\n{text}")


def remove_stale_modules() -> None:
    """Deletes modules from an earlier build if their source has since been moved or removed.

    setuptools would install them. That changes the digest of the installed code, by which a
    community decides whether a volunteer's results can be compared with others'.
    """
    built = ROOT / "build" / "lib"
    for module in list(built.glob("p2pnet/**/*.py")):
        if not (ROOT / module.relative_to(built)).exists():
            module.unlink()


generate()
remove_stale_modules()
setup(packages=find_packages(include=["p2pnet", "p2pnet.*"]))
