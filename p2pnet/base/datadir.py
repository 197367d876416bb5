"""A node's data dir, which is private and locked by one node at a time; and atomic file writes.

identity       the node's Ed25519 key, mode 0600
owner          the key that signs submitted networks, mode 0600
swarm          the secret of the link of its private swarm, mode 0600
tls/           the gRPC certificate and its key
lock           held while a node runs
control.path   the path of the control socket
dashboard.url  the address of the node's dashboard, while it serves one
dashboard.token  that dashboard's token
peers          known members, as signed member records, for rejoining
ports          the free ports that the node picked, to reuse them
join.json      the flags that `join` remembers from its last run
left_community  after `community leave`: keeps a plain `join` from starting the node
records        the DHT's records, tombstones of expired ones, and provider hints
blobs/         states of VNodes, by digest
blob_owners    which networks and datasets these belong to
release        the manifest of the community's release that this node keeps for its user
licenses/      the licence and notice files of the community's base models
events.jsonl   events; older ones are in events.jsonl.1
keeper/        this node's log replicas: votes and entries of networks' logs
datasets/      training data that this node holds for others; its shards are blobs
dataset_statuses  in a community: who contributed these, and when they expire
guards/        which networks the access-restricted states belong to
hosts          the outcomes of this node's verification of hosts' results
standings      on a community's trusted node: the volunteers' standings and penalties
hosting/       the newest known claim of each network, one file per network
services/      the service lists and revocation lists that this node has seen
today          this machine's contribution since midnight
traffic        the bytes that the node has sent and received in this month
pause          while the node's owner has paused it: until when
prompts/       whether this user's prompts may go to a community's hosts
runs/          the starting points of this user's unfinished training runs
downloads/     large states that a command of this user has partly downloaded
tokens/        the cache of this user's tokenized training data
replies/       the cache of what releases have answered in this user's comparisons
tickets/       temporary permissions that networks' owners granted to this user
withdrawals/   this user's signed withdrawals, for trusted nodes that lose them
exclusions/    likewise a governor's bans and revoked invitations
governor       the private key of a service's governor, mode 0600, if the user is one
charter        the id of the default charter for commands; charter.ID in a community
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import tempfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO

from p2pnet.base.owned_files import is_dedicated, protect_files
from p2pnet.errors import NewerError, ResourceError, UsageError, file_errors
from p2pnet.platforms import files
from p2pnet.platforms.file_systems import keeps_permissions
from p2pnet.platforms.permissions import current_user, is_private, protect_folder, why_inaccessible
from p2pnet.platforms.sockets import HAS_UNIX_SOCKETS
from p2pnet.platforms.terminal import command_line

# sun_path of a Unix socket holds 108 bytes on Linux and 104 on macOS and the BSDs.
SOCKET_PATH_BYTES_MAX = 100
_PORTS_BYTES_MAX = 4096
# Over a network file system, another machine's node holds the lock, but its socket does not answer.
SHARED_DIRECTORY_ADVICE = (
    "if machines share a home directory, give each a data dir on its own disk, with "
    "$P2PNET_DATA_DIR or --data-dir"
)


def default_data_dir() -> Path:
    """`$P2PNET_DATA_DIR`, or ~/.p2pnet.

    Raises:
        UsageError: the variable is not set, and there is no home directory.
    """
    if given := os.environ.get("P2PNET_DATA_DIR"):
        return Path(given)
    try:
        return Path.home() / ".p2pnet"
    except RuntimeError:  # in some containers the user has no home directory
        raise UsageError("this user has no home directory: choose one with --data-dir") from None


def lock_file(file: int, directory: Path) -> None:
    """Takes an exclusive lock on an open file without blocking; closes the file on failure.

    Raises:
        BlockingIOError: another process holds the lock.
        ResourceError: the file system does not support locks, like some network file systems.
    """
    try:
        files.lock(file)
    except OSError as error:
        os.close(file)
        if isinstance(error, BlockingIOError):
            raise
        raise ResourceError(
            f"{directory} is on a file system that cannot lock files ({error.strerror}): choose "
            "a directory on a local disk with --data-dir"
        ) from error


def open_locked(path: Path) -> IO[bytes] | None:
    """Opens or creates a partial file at its end, and locks it; None if another has the lock."""
    file = files.open_shared(path, "a+b")
    # The previous holder may have renamed or deleted the file since we opened it.
    with contextlib.suppress(BlockingIOError, FileNotFoundError):
        files.lock(file.fileno())
        if os.path.samestat(os.fstat(file.fileno()), path.stat()):
            return file
    file.close()
    return None


class DataDirInUseError(ResourceError):
    """A node is running in the data dir."""


class DataDir:
    """One data dir. `open` locks it for a node; before that only its paths can be used."""

    def __init__(self, path: Path) -> None:
        self.path = path.expanduser().absolute()
        self._lock: int | None = None
        self._socket: Path | None = None

    def open(self) -> None:
        """Creates the directory, private to this user, and locks it.

        Raises:
            ResourceError: another node runs in it, or it cannot be written.
        """
        try:
            self.path.mkdir(mode=0o700, parents=True, exist_ok=True)
            if why := why_inaccessible(self.path):
                raise ResourceError(why)
            if not is_private(self.path):
                self._protect()
            lock = files.open_descriptor(self.path / "lock", os.O_RDWR | os.O_CREAT)
        except OSError as error:
            raise ResourceError(
                f"cannot use the data dir {self.path} ({error.strerror}): "
                "choose another one with --data-dir"
            ) from error
        try:
            lock_file(lock, self.path)
        except BlockingIOError:
            here = command_line(str(self.path))
            raise DataDirInUseError(
                f"another node is running in {self.path}: stop it with `p2pnet leave --data-dir "
                f"{here}`, or choose another data dir; {SHARED_DIRECTORY_ADVICE}"
            ) from None
        self._lock = lock

    def _protect(self) -> None:
        if not protect_folder(self.path, is_dedicated=is_dedicated(self.path)):
            raise ResourceError(
                f"other users can change the files in {self.path}: choose a new or empty "
                "directory on an NTFS disk with --data-dir"
            )
        protect_files(self.path)

    def close(self) -> None:
        """Removes the control socket and releases the lock."""
        if self._lock is not None:
            files.delete(self.path / "control.path")
            self._remove_socket()
            os.close(self._lock)
            self._lock = None

    def _remove_socket(self) -> None:
        if self._socket is not None:
            files.delete(self._socket)
            if self._socket.parent != self.path:
                with contextlib.suppress(OSError):  # not empty
                    self._socket.parent.rmdir()
            self._socket = None

    def new_socket(self) -> Path:
        """The path for the control socket of a starting node; `socket()` returns it later.

        It is in the data dir or, if that path is too long for a socket or its file system has no
        Unix permissions, in a private directory in the system's temporary directory.
        """
        socket = self.path / "control.sock"
        is_too_long = len(os.fsencode(socket)) > SOCKET_PATH_BYTES_MAX
        if HAS_UNIX_SOCKETS and (is_too_long or not keeps_permissions(self.path)):
            name = hashlib.sha256(os.fsencode(self.path)).hexdigest()[:16]
            private = Path(tempfile.gettempdir()) / f"p2pnet-{current_user()}-{name}"
            private.mkdir(mode=0o700, exist_ok=True)
            if str(private.stat().st_uid) != current_user() or not is_private(private):
                raise ResourceError(
                    f"{private} belongs to another user or is not private: delete it"
                )
            socket = private / "control.sock"
        socket.unlink(missing_ok=True)
        self._socket = socket
        write_whole(self.path / "control.path", os.fsencode(socket))
        return socket

    def socket(self) -> Path:
        """The control socket of the node that runs in this data dir.

        Raises:
            UsageError: no node runs here.
        """
        try:
            return Path(os.fsdecode((self.path / "control.path").read_bytes()))
        except OSError:
            raise UsageError(
                why_inaccessible(self.path)
                or f"no node is running in {self.path}: start one with `p2pnet join`, or choose "
                "another with --data-dir; most commands also work with --bootstrap and a "
                "swarm's link"
            ) from None


def read_whole(path: Path, size_bytes_max: int) -> bytes | None:
    """The content of a file; None if it does not exist.

    Raises:
        ResourceError: it cannot be read, or is too long.
    """
    try:
        with path.open("rb") as file:
            data = file.read(size_bytes_max + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise ResourceError(f"{path} cannot be read: {error.strerror}") from error
    if len(data) > size_bytes_max:
        raise ResourceError(f"{path} has over {size_bytes_max} bytes: it is not a file of p2pnet")
    return data


def read_ports(path: Path) -> dict[str, str]:
    """The ports that an earlier run picked, by purpose.

    Empty if the file is damaged, so that new ones are picked. Raises like `read_whole`.
    """
    try:
        known = json.loads(read_whole(path, _PORTS_BYTES_MAX) or b"{}")
    except (ValueError, RecursionError):
        return {}
    if not isinstance(known, dict) or not all(isinstance(port, str) for port in known.values()):
        return {}
    return known


def finished_files(folder: Path) -> list[Path]:
    """The files in a folder, sorted by name; empty if the folder does not exist.

    Deletes temporary files left by a crash. Their writes were never acknowledged.
    """
    if not folder.is_dir():
        return []
    paths = sorted(folder.iterdir())
    for path in paths:
        if path.name.startswith("."):
            path.unlink()
    return [path for path in paths if not path.name.startswith(".")]


SEALED = b"p2pnet\0"  # the magic bytes of `p2pnet.base.versioned_files`
_VERSION_AT = len(SEALED) + 4


def is_newer(old: bytes, new: bytes = b"") -> bool:
    """Whether a file that starts with `old` has a newer format than one that starts with `new`.

    Unversioned files, such as keys, will become versioned ones if their format ever changes.
    """
    if not old.startswith(SEALED) or not new.startswith(SEALED):
        return old.startswith(SEALED)
    return old[:_VERSION_AT] == new[:_VERSION_AT] and old[_VERSION_AT:] > new[_VERSION_AT:]


def write_whole(path: Path, data: bytes, mode: int = 0o600) -> None:
    """Replaces a file atomically and durably. It is private, even in a folder that is not.

    Raises:
        ResourceError: the write failed, for example because the disk is full; or the existing
            file was written by a newer p2pnet.
    """
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        with contextlib.suppress(FileNotFoundError), path.open("rb") as file:
            if is_newer(file.read(_VERSION_AT + 1), data[: _VERSION_AT + 1]):
                raise ResourceError(str(NewerError(str(path))))
        with open(temporary, "wb", opener=partial(os.open, mode=mode)) as file:
            file.write(data)
            file.flush()
            files.sync_file(file.fileno())
        files.replace(temporary, path)
        files.sync_folder(path.parent)
    except OSError as error:
        with contextlib.suppress(OSError):  # also fails on a broken disk
            temporary.unlink(missing_ok=True)
        raise ResourceError(f"{path} cannot be written: {error.strerror}") from error


def write_shared(path: Path, data: bytes) -> None:
    """Like `write_whole`, for a command's output or a shared cache: the umask decides who reads."""
    write_whole(path, data, 0o666)


def create_whole(path: Path, data: bytes, mode: int) -> bool:
    """Creates a file atomically in an existing folder; returns False if the file already exists.

    In either case the file is on disk when this returns. Raises OSError.
    """
    created = True
    with _temporary_file(path, data, mode) as staged:
        os.chmod(staged, mode)  # whatever the umask
        try:
            os.link(staged, path)  # unlike a rename, never replaces an existing file
        except FileExistsError:
            # NFS may have created the link and lost the reply: then both names are the same file.
            created = os.path.samefile(staged, path)
    files.sync_folder(path.parent)
    return created


def create_private(path: Path, data: bytes) -> None:
    """Like `create_whole`, for a key. Without hard links, a lock on the folder prevents races."""
    try:
        create_whole(path, data, 0o600)
    except OSError as error:
        if error.errno not in files.UNSUPPORTED:
            raise
        with _temporary_file(path, data, 0o600) as staged:
            files.rename_unless_taken(staged, path)
        files.sync_folder(path.parent)


@contextlib.contextmanager
def _temporary_file(path: Path, data: bytes, mode: int) -> Iterator[Path]:
    """A temporary file beside `path` with this content, on disk."""
    staged = path.with_name(f".{path.name}.{os.urandom(8).hex()}")
    descriptor = files.open_descriptor(staged, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            files.sync_file(file.fileno())
        yield staged
    finally:
        files.delete(staged)


def write_private(path: Path, data: bytes) -> None:
    """Like `write_whole`, but first creates the folder, readable only by this user."""
    with file_errors(f"{path.parent} cannot be created"):
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_whole(path, data)
