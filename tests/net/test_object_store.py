"""A bucket over real HTTP: exclusive creation, one-sentence errors, and storing states."""

from __future__ import annotations

import hashlib
import random
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from moto.server import ThreadedMotoServer
from s3_server import PAGE, S3Server, serving

from p2pnet.errors import MalformedError, NotFoundError, ResourceError, UsageError
from p2pnet.net import object_store
from p2pnet.net.object_store import UPLOAD_PART_BYTES, Bucket, open_bucket
from p2pnet.storage.blob_store import check_state, open_state

KEYS = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_REGION")


@pytest.fixture(scope="module")
def moto() -> Iterator[str]:
    """The URL of a third-party S3 implementation."""
    server = ThreadedMotoServer("127.0.0.1", 0, verbose=False)
    server.start()
    yield "http://{}:{}".format(*server.get_host_and_port())
    server.stop()


@pytest.fixture
def s3(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> Iterator[S3Server]:
    monkeypatch.setattr(object_store, "RETRIES_MAX", 1)
    if getattr(request, "param", "") == "moto":
        monkeypatch.setenv("P2PNET_TEST_S3", request.getfixturevalue("moto"))
    with serving(monkeypatch, "states") as server:
        yield server


WITH_MOTO = pytest.mark.parametrize("s3", ["ours", "moto"], indirect=True)


@WITH_MOTO
def test_an_object_is_created_once(s3: S3Server) -> None:
    bucket = open_bucket("s3://states/a/prefix")
    assert bucket.create("k/1", b"one")
    assert not bucket.create("k/1", b"two")
    assert s3.objects == {"a/prefix/k/1": b"one", "a/prefix/p2pnet-probe": b""}
    assert bucket.get("k/1", 10) == b"one"
    assert bucket.size("k/1") == 3
    assert (bucket.get("k/2", 10), bucket.size("k/2")) == (None, None)
    bucket.put("k/1", b"over")
    assert bucket.get("k/1", 10) == b"over"


def test_of_many_creators_one_wins(s3: S3Server) -> None:
    """Not with moto, whose conditional writes are not atomic.

    Only three compete: SeaweedFS lets one through at a time, and the others back off exponentially,
    so that the last of eight can wait longer than a request may take.
    """
    bucket = open_bucket("s3://states")
    bucket.create("first", b"")  # runs the probe first, which would serialize the creators
    with ThreadPoolExecutor(3) as pool:
        # No other test has a folder of these names: SeaweedFS removes emptied folders later.
        for key in ("race1", "race2", "race3", "race4"):
            won = list(pool.map(bucket.create, [key] * 3, (b"0", b"1", b"2")))
            assert won.count(True) == 1, key
            assert s3.objects[key] == b"%d" % won.index(True)


def test_long_listing_is_complete_and_sorted(s3: S3Server) -> None:
    names = [f"many/{number:05d}" for number in range(3 * PAGE + 7)]
    s3.objects.update({f"p/{name}": b"x" for name in reversed(names)})
    s3.objects["p/other/1"] = b"x"
    bucket = open_bucket("s3://states/p")
    assert bucket.list("many") == names
    assert bucket.list("many", names[PAGE]) == names[PAGE + 1 :]
    assert bucket.list("nothing") == []


Do = Callable[[Bucket], Any]
DEEDS: dict[str, Do] = {
    "create": lambda bucket: bucket.create("k", b"data"),
    "put": lambda bucket: bucket.put("k", b"data"),
    "get": lambda bucket: bucket.get("there", 100),
    "size": lambda bucket: bucket.size("there"),
    "list": lambda bucket: bucket.list("logs"),
}


FAULTS = {
    "503": "it answers 503 Service Unavailable",
    "403": "check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, and their permissions",
    "lost": "it cannot be reached, or closed the connection",
    "short": "its answer was truncated",
}


@pytest.mark.parametrize(
    ("fault", "deed"),
    [
        (fault, deed)
        for fault in FAULTS
        for deed in DEEDS
        if fault != "short" or deed in ("get", "list")  # the other replies have no body
    ],
)
@pytest.mark.more
def test_store_failure_is_reported_in_one_sentence(s3: S3Server, fault: str, deed: str) -> None:
    s3.objects["there"] = b"some data"
    s3.fault = lambda method, key: fault
    with pytest.raises(ResourceError) as message:
        DEEDS[deed](open_bucket("s3://states"))
    assert FAULTS[fault] in str(message.value)
    assert "s3://states" in str(message.value)
    assert "\n" not in str(message.value)
    assert len(str(message.value)) < 250


def test_a_timeout_is_named(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(object_store, "S3_TIMEOUT_S", 0.05)
    s3.fault = lambda method, key: "hang"
    with pytest.raises(ResourceError, match="it does not answer in time"):
        open_bucket("s3://states/slow").create("k", b"data")


def test_transient_failure_is_retried(s3: S3Server) -> None:
    faults = ["503"]
    s3.fault = lambda method, key: faults.pop() if faults else ""
    open_bucket("s3://states").put("k", b"data")
    assert s3.requests == [("PUT", "k")] * 2


def test_store_without_exclusive_creation_is_refused_for_logs(s3: S3Server) -> None:
    if s3.behind:
        pytest.skip("the store does not do that")
    s3.exclusive = False
    bucket = open_bucket("s3://states/net")
    for _ in range(2):
        with pytest.raises(ResourceError, match="s3://states/net ignores If-None-Match"):
            bucket.create("log/1", b"data")
    assert list(s3.objects) == ["net/p2pnet-probe"]
    bucket.put("state", b"data")  # content-addressed, so overwriting is harmless


@WITH_MOTO
@pytest.mark.more
def test_large_objects_are_sent_in_parts_and_only_a_lost_part_is_retried(s3: S3Server) -> None:
    data = random.Random(1).randbytes(2 * UPLOAD_PART_BYTES + 7)
    faults = {("PUT", 2): "503", ("GET", 3): "lost"}  # at the second part, and at the third
    count: Counter[str] = Counter()

    def fault(method: str, key: str) -> str:
        count[method] += 1
        return faults.get((method, count[method]), "")

    s3.fault = fault
    bucket = open_bucket("s3://states")
    bucket.put("k", data)
    assert s3.objects == {"k": data}
    assert bucket.get("k", len(data)) == data
    assert count == {"POST": 2, "PUT": 4, "GET": 5}  # GET: one for the size


@pytest.mark.parametrize(
    ("message", "words"),
    [
        ("<Region>eu-west-1</Region>", "in the region eu-west-1: set AWS_REGION"),
        ("the region 'us-east-1' is wrong; expecting 'eu-north-1'", "in the region eu-north-1"),
        ("Received redirect without LOCATION, this normally", "in another region: set AWS_REGION"),
        ("http://169.254.169.254/latest/api/token", "set AWS_ACCESS_KEY_ID"),
        ("Object at location a/latest/log: status code: 500 Oops", "it answers 500 Oops"),
        ("GET http://s/k in 403.990266ms - status code: 503 Busy", "it answers 503 Busy"),
        ("GET http://s/Range/403: error sending request", "it cannot be reached"),
    ],
)
def test_hint_from_the_store_is_passed_on(s3: S3Server, message: str, words: str) -> None:
    assert words in open_bucket("s3://states")._describe("read", "k", message)


def test_missing_bucket_is_reported(s3: S3Server) -> None:
    bucket = open_bucket("s3://another/prefix")
    for deed in ("create", "list"):
        with pytest.raises(ResourceError, match="the bucket of s3://another/prefix does not exist"):
            DEEDS[deed](bucket)


def test_missing_credentials_are_reported(s3: S3Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in KEYS:
        monkeypatch.delenv(name)
    # The metadata service has none either: this endpoint refuses at once.
    monkeypatch.setenv("AWS_METADATA_ENDPOINT", s3.url)
    with pytest.raises(ResourceError, match=r"AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"):
        open_bucket("s3://states").create("k", b"data")
    assert s3.objects == {}


@WITH_MOTO
@pytest.mark.parametrize("folder", ["year=2026/month=1", "my data", "a+b", "v1@2", "Öl", "50%"])
@pytest.mark.more
def test_prefixes_may_have_unusual_characters(s3: S3Server, folder: str) -> None:
    bucket = open_bucket(f"s3://states/{folder}")
    bucket.put("k", b"data")
    assert s3.objects == {f"{folder}/k": b"data"}
    assert bucket.get("k", 10) == b"data"
    assert bucket.list("") == ["k"]


@WITH_MOTO
@pytest.mark.more
def test_object_replaced_during_a_read_is_not_mixed_up(s3: S3Server) -> None:
    old, new = (bytes([byte]) * (2 * UPLOAD_PART_BYTES) for byte in (1, 2))
    s3.objects["k"] = old
    count = 0

    def fault(method: str, key: str) -> str:
        nonlocal count
        count += 1
        if count == 3:  # the size, the first part, and now the second
            s3.fault = lambda method, key: ""
            s3.objects["k"] = new
        return ""

    s3.fault = fault
    with pytest.raises(ResourceError, match="k has changed while it was read"):
        open_bucket("s3://states").get("k", len(old))
    assert open_bucket("s3://states").get("k", len(old)) == new


def test_oversized_object_is_not_read(s3: S3Server) -> None:
    s3.objects["k"] = bytes(101)
    with pytest.raises(ResourceError, match="has 101 bytes, the limit is"):
        open_bucket("s3://states").get("k", 100)


@pytest.mark.parametrize(
    "url",
    ["s3://", "s3:///key", "s3://UPPER/x", "s3://a", "s3://bucket/../x", "s3://bucket/a//b",
     "s3://bucket/a?b", "s3://bucket/a\u200b", "http://bucket", "s3://user@bucket/x", "s3://b:80/x"],
)  # fmt: skip
def test_invalid_bucket_url_is_reported(url: str) -> None:
    with pytest.raises(UsageError, match="use for example"):
        open_bucket(url)
    with pytest.raises(UsageError):
        check_state(url)


def test_states_are_stored_in_a_bucket(s3: S3Server) -> None:
    store = open_state("s3://states/net", 1 << 20)
    data = b"a state"
    digest = hashlib.sha256(data).hexdigest()
    assert store.put(data) == digest
    assert s3.objects == {f"net/states/{digest}": data}
    assert store.get(digest) == data
    before = len(s3.requests)
    assert store.put(data, digest) == digest  # not sent again
    assert [method for method, _ in s3.requests[before:]] == ["HEAD"]
    with pytest.raises(NotFoundError, match="is not in s3://states/net"):
        store.get("0" * 64)
    s3.objects[f"net/states/{digest}"] = b"spoiled"
    with pytest.raises(NotFoundError, match="is damaged"):
        store.get(digest)
    with pytest.raises(MalformedError, match="not a SHA-256"):
        store.get("../../secret")


def test_truncated_state_is_replaced(s3: S3Server) -> None:
    store = open_state("s3://states/net", 1 << 20)
    data = b"a state"
    digest = hashlib.sha256(data).hexdigest()
    s3.objects[f"net/states/{digest}"] = data[:3]
    store.put(data)
    assert store.get(digest) == data
