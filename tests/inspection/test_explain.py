"""`explain` on hand-built logs: relocations, void entries and invalid signatures."""

from __future__ import annotations

import asyncio
import importlib
import json
from typing import Any

import pytest
from claims import Log
from click.testing import CliRunner
from memory_wire import keypair_of
from small_network import SMALL

from p2pnet.base import keys
from p2pnet.cli import options
from p2pnet.client.log_reading import check_log
from p2pnet.client.session import NetworkInfo
from p2pnet.errors import MalformedError, NotFoundError, UnreachableError
from p2pnet.graph.spec import load_spec
from p2pnet.inspection.explain import explain, network_history, vnode_history
from p2pnet.log.jobs import STOPPED, sign_job
from p2pnet.log.new_entries import new_checkpoint, new_claim, new_commit, new_job_entry
from p2pnet.v1 import common_pb2, control_pb2, log_pb2

pytestmark = pytest.mark.runs_on("asyncio")

GRAPH = load_spec(SMALL)
FIRST = dict.fromkeys(GRAPH.vnodes(), "a") | {"fc2": "b"}
SECOND = dict.fromkeys(GRAPH.vnodes(), "c") | {"fc2": "b"}
VNODE = GRAPH.vnodes()[0]


def peer(name: str) -> str:
    return keypair_of(name).peer_id


def a_takeover(**fields: Any) -> Log:
    """o places all VNodes on a and b, and commits twice. p takes over and moves a's to c."""
    log = Log(GRAPH, **fields)
    log.add(log.proposal("o", FIRST, reason="submitted"))
    log.commit("o", 20)
    log.commit("o", 40)
    log.add(log.proposal("p", SECOND, reason="peer …aaa is gone"))
    log.commit("p", 60)
    return log


@pytest.mark.parametrize("fields", [{"log_replicas": "xyz"}, {"state_url": "file:///x"}])
def test_vnode_history_has_orchestrator_host_and_reason(fields: dict[str, Any]) -> None:
    log = a_takeover(**fields)
    rows = vnode_history(check_log(log.network_id, log.entries), VNODE)
    log_replicas = sorted(map(peer, fields.get("log_replicas", "")))
    shared = {
        "kind": "claim",
        "signature_ok": True,
        "counts": True,
        "void": "",
        "keepers": log_replicas,
    }
    assert rows == [
        {
            **shared, "slot": 1, "epoch": 1, "host": peer("a"), "from": None,
            "orchestrator": peer("o"), "reason": "submitted", "commits": [20, 40],
        },
        {
            **shared, "slot": 4, "epoch": 2, "host": peer("c"), "from": peer("a"),
            "orchestrator": peer("p"), "reason": "peer …aaa is gone", "commits": [60],
        },
    ]  # fmt: skip
    stayed = vnode_history(check_log(log.network_id, log.entries), "fc2")
    assert [(row["host"], row["from"]) for row in stayed] == [(peer("b"), None)] * 2


def test_network_history_has_every_entry_and_relocation() -> None:
    log = a_takeover(log_replicas="xyz")
    rows = network_history(check_log(log.network_id, log.entries))
    assert [(row["kind"], row.get("step")) for row in rows] == [
        ("claim", None), ("commit", 20), ("commit", 40), ("claim", None), ("commit", 60),
    ]  # fmt: skip
    moved = rows[3]["moved"]
    assert {move["vnode"] for move in moved} == set(GRAPH.vnodes()) - {"fc2"}
    assert {(move["from"], move["to"]) for move in moved} == {(peer("a"), peer("c"))}
    assert rows[3]["hosts"] == sorted([peer("b"), peer("c")])


def test_job_entries_are_shown() -> None:
    log, key = a_takeover(log_replicas="xyz"), keypair_of("p")
    begin = log_pb2.JobBegin(dataset=log.network_id, epochs=1, batch_size=8, after_step=60, steps=9)
    expected = (
        {"begin": begin},
        {"score": log_pb2.JobScore()},
        {"end": log_pb2.JobEnd(state=STOPPED)},
    )
    for number, what in enumerate(expected):
        signed = sign_job(key, log.network_id, number, **what)
        log.add(new_job_entry(log.history, key, signed))
    rows = network_history(check_log(log.network_id, log.entries))
    assert [row["state"] for row in rows[-3:]] == ["begun", "judged", STOPPED]


def test_cancellation_is_shown() -> None:
    log = a_takeover(log_replicas="xyz")
    log.close("p")
    last = network_history(check_log(log.network_id, log.entries))[-1]
    assert (last["kind"], last["counts"]) == ("closing", True)
    assert last["reason"] == "ended by its owner: enough"


def test_void_entries_are_shown_with_the_reason() -> None:
    """A store keeps an entry even if it is void."""
    log = a_takeover(state_url="file:///x")
    states = {VNODE: common_pb2.BlobRef(digest=b"x" * 32)}
    stale = new_commit(log.history, keypair_of("o"), 80, states)
    why = log.history.add(stale)
    assert "signed by" in why
    log.commit("p", 80)
    checked = check_log(log.network_id, log.entries)
    rows = vnode_history(checked, VNODE)
    assert [(row["kind"], row["counts"]) for row in rows] == [
        ("claim", True), ("claim", True), ("commit", False),
    ]  # fmt: skip
    assert rows[2]["void"] == why
    assert rows[2]["orchestrator"] == peer("o")
    assert rows[1]["commits"] == [60, 80]
    assert [row["counts"] for row in network_history(checked)] == [True] * 5 + [False, True]


def test_a_void_claim_moves_nothing() -> None:
    log = Log(GRAPH, granted=["o", "p"], state_url="file:///x")
    log.add(log.proposal("o", FIRST))
    robber = new_claim(
        log.history, keypair_of("robber"), log.manifest, placement=dict.fromkeys(FIRST, peer("z"))
    )
    assert "does not let" in log.history.add(robber)
    log.add(log.proposal("p", SECOND))
    rows = vnode_history(check_log(log.network_id, log.entries), VNODE)
    assert [(row["host"], row["from"], row["counts"]) for row in rows] == [
        (peer("a"), None, True), (peer("z"), None, False), (peer("c"), peer("a"), True),
    ]  # fmt: skip


def forged(signed: common_pb2.Signed) -> common_pb2.Signed:
    return common_pb2.Signed(
        payload=signed.payload, public_key=signed.public_key, signature=bytes(64)
    )


def of_another_log(signed: common_pb2.Signed) -> common_pb2.Signed:
    other = Log(GRAPH, log_replicas="xyz", nonce=b"another")
    return other.claim("o", FIRST)


@pytest.mark.parametrize(("spoil", "signature_ok"), [(forged, False), (of_another_log, True)])
def test_invalid_entry_ends_the_history(spoil: Any, signature_ok: bool) -> None:
    log = a_takeover(log_replicas="xyz")
    entries = list(log.entries)
    entries[3] = spoil(entries[3])
    rows = network_history(check_log(log.network_id, entries))
    assert [row["counts"] for row in rows] == [True, True, True, False]
    assert rows[3]["signature_ok"] is signature_ok
    assert rows[3]["void"]


def test_unparsable_entry_is_malformed() -> None:
    log = a_takeover(log_replicas="xyz")
    junk = keypair_of("o").sign(keys.LOG_ENTRY, b"\xff")
    with pytest.raises(MalformedError):
        check_log(log.network_id, [junk])


class FakeSession:
    """A session whose node knows one network."""

    def __init__(self, log: Log, where: list[control_pb2.WhereIsRow] | None = None) -> None:
        self._log = log
        self._where = where or []
        self.readable = True

    async def find(self, name: str) -> NetworkInfo:
        if name != "small":
            raise NotFoundError(f"there is no network {name!r} here")
        return NetworkInfo(self._log.network_id, "small", peer("p"), GRAPH.vnodes(), 2, "")

    async def ask_node(
        self, request: control_pb2.LogRequest, timeout_s: float
    ) -> control_pb2.LogReply:
        if not self.readable:
            raise UnreachableError("no majority of the keepers answers")
        return control_pb2.LogReply(entries=self._log.entries)

    async def where_is(self, network: Any, vnodes: Any) -> list[control_pb2.WhereIsRow]:
        return self._where


async def test_current_host_comes_from_the_dht_and_the_last_commit() -> None:
    row = control_pb2.WhereIsRow(vnode=VNODE, peer_id=peer("c"), term=2, expires_in_s=30.0)
    shown = await explain(FakeSession(a_takeover(log_replicas="xyz"), [row]), f"small/{VNODE}")
    assert list(shown) == ["network_id", "name", "vnode", "history", "now"]
    assert shown["now"] == {
        "host": peer("c"),
        "epoch": 2,
        "expires_in_s": 30.0,
        "committed_step": 60,
        "state_digest": bytes(32).hex(),
    }
    assert json.loads(json.dumps(shown)) == shown


async def test_before_the_first_commit_and_without_a_record() -> None:
    log = Log(GRAPH, log_replicas="xyz")
    log.claim("o", FIRST)
    now = (await explain(FakeSession(log), f"small/{VNODE}"))["now"]
    assert now == dict.fromkeys(("host", "epoch", "expires_in_s", "committed_step", "state_digest"))


@pytest.mark.parametrize("text", ["nobody", "nobody/fc1", "small/nothing", "small/fc1/fc2"])
async def test_unknown_network_or_vnode_is_reported(text: str) -> None:
    with pytest.raises(NotFoundError):
        await explain(FakeSession(a_takeover(log_replicas="xyz")), text)


async def test_unreadable_log_is_reported() -> None:
    session = FakeSession(a_takeover(log_replicas="xyz"))
    session.readable = False
    with pytest.raises(UnreachableError, match="keepers"):
        await explain(session, "small")


class Client:
    """Stands in for the client that `connect` gives a command."""

    def __init__(self, session: Any) -> None:
        self.session = session

    def __enter__(self) -> Client:
        return self

    def __exit__(self, *error: object) -> None: ...

    def run(self, coro: Any) -> Any:
        return asyncio.run(coro)


@pytest.mark.parametrize("of", ["small", f"small/{VNODE}"])
def test_text_output_is_a_table(of: str, monkeypatch: pytest.MonkeyPatch) -> None:
    log = a_takeover(state_url="file:///x")
    log.history.add(log.proposal("robber", FIRST, reason="\x1b[31mmine"))
    module = importlib.import_module("p2pnet.cli.explain")  # the package's attribute is the command
    monkeypatch.setattr(options.CommonOptions, "connect", lambda common: Client(FakeSession(log)))
    monkeypatch.setenv("COLUMNS", "200")
    done = CliRunner().invoke(module.explain, [of], catch_exceptions=False)
    assert done.exit_code == 0
    assert log.network_id in done.output
    for expected in ("submitted", "peer …aaa is gone", keys.short(peer("p")), "60"):
        assert expected in done.output
    assert "\x1b" not in done.output
    as_json = CliRunner().invoke(module.explain, [of, "--json"], catch_exceptions=False)
    assert json.loads(as_json.output) == asyncio.run(explain(FakeSession(log), of))


def test_compacted_log_starts_with_its_checkpoint() -> None:
    log = a_takeover(log_replicas="xyz")
    checkpoint = new_checkpoint(log.history, keypair_of("p"), now_ms=0)
    assert checkpoint is not None
    log.add(checkpoint)
    log.commit("p", 80)
    rows = network_history(check_log(log.network_id, log.entries))
    assert [(row["slot"], row["kind"]) for row in rows] == [
        (1, "claim"), (3, "commit"), (4, "claim"), (5, "commit"), (6, "checkpoint"), (7, "commit"),
    ]  # fmt: skip
    assert {move["from"] for move in rows[2]["moved"]} == {peer("a")}
