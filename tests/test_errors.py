"""The error hierarchy, and which error of an exception group is reported."""

from __future__ import annotations

import pytest

from p2pnet import errors
from p2pnet.errors import (
    BatchError,
    CancelledByUs,
    ForgedError,
    LocalError,
    MalformedError,
    NewerError,
    NotFoundError,
    P2PNetError,
    RefusedError,
    RemoteError,
    ResourceError,
    RolledBackError,
    SpecError,
    TooLongError,
    UnreachableError,
    UsageError,
    VersionError,
    WorseReleaseError,
    file_errors,
    reraised,
    root_of,
)

OURS = (LocalError, ResourceError, CancelledByUs, NewerError)
THEIRS = (
    MalformedError,
    NewerError,
    ForgedError,
    RefusedError,
    VersionError,
    RolledBackError,
    UnreachableError,
)
USERS = (BatchError, SpecError, TooLongError, NotFoundError, WorseReleaseError)


def test_every_error_has_one_responsible_party() -> None:
    for kind in (*OURS, *THEIRS, *USERS):
        assert issubclass(kind, P2PNetError)
        assert issubclass(kind, LocalError) == (kind in OURS)
        assert issubclass(kind, RemoteError) == (kind in THEIRS)
        assert issubclass(kind, UsageError) == (kind in USERS)
    classes = [value for value in vars(errors).values() if isinstance(value, type)]
    defined = [kind for kind in classes if issubclass(kind, BaseException)]
    known = (P2PNetError, RemoteError, UsageError, *OURS, *THEIRS, *USERS)
    assert sorted(map(str, defined)) == sorted({*map(str, known)})


def test_refusal_carries_the_peers_details() -> None:
    plain = RefusedError("no")
    assert (str(plain), plain.code, plain.epoch, plain.host) == ("no", 0, 0, "")
    full = VersionError("too old", code=3, epoch=7, host="peer")
    assert (str(full), full.code, full.epoch, full.host) == ("too old", 3, 7, "peer")


def test_rollback_error_names_the_step_to_resume_from() -> None:
    assert RolledBackError("it went back", step=7).step == 7


@pytest.mark.parametrize(("prefix", "text"), [("", "^no key$"), ("a.txt", "^a.txt: no key$")])
def test_reraised_error_keeps_its_text(prefix: str, text: str) -> None:
    converting = reraised(RemoteError, as_=UsageError, prefix=prefix)
    with pytest.raises(UsageError, match=text), converting:
        raise MalformedError("no key")


@pytest.mark.parametrize("error", [OSError(28, "no space"), OSError("no space")])
def test_file_error_gives_the_systems_reason(error: OSError) -> None:
    with pytest.raises(ResourceError, match=r"^not saved: no space$"), file_errors("not saved"):
        raise error


def test_root_of_a_group_is_the_actionable_error() -> None:
    ours = ResourceError("the disk is full")
    assert root_of(ours) is ours
    bug = ValueError("a bug")
    assert root_of(bug) is bug
    group = BaseExceptionGroup("nursery", [KeyboardInterrupt(), bug, ExceptionGroup("in", [ours])])
    assert root_of(group) is ours
    assert root_of(ExceptionGroup("only bugs", [ExceptionGroup("in", [bug]), KeyError()])) is bug


@pytest.mark.parametrize("depth", [1, 50])
def test_nested_groups(depth: int) -> None:
    error: Exception = UsageError("give --data-dir")
    root = error
    for _ in range(depth):
        error = ExceptionGroup("another", [error])
    assert root_of(error) is root
