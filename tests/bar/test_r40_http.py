"""R40, over HTTP: with default flags, a node's servers give only its owner what is private.

Marks are planted in a real node. Then each kind of caller tries every route of the dashboard, the
API and the guests' listener. The short form is the whole test.
"""

from __future__ import annotations

import asyncio
import json
import re
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import swarm as swarms
from http_caller import OTHER_USER, OWNER, TUNNEL, Request, send, send_as
from scripted_model import published
from swarm import Figure, Swarm

from p2pnet.dashboard.launch import with_ticket
from p2pnet.dashboard.server import Dashboard
from p2pnet.http_api import server as api_server
from p2pnet.http_api.access import Access
from p2pnet.http_api.guests.server import GuestServer

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="its callers need Linux")

MARK = "xq7mark"
COMMUNITY, GOVERNOR, MACHINE, MODEL, DATASET, RECORD, EXAMPLE, SUGGESTION, INVITATION, PROMPT = (
    f"{MARK}{number}" for number in range(10)
)
TURNS = [{"role": "user", "content": PROMPT}]
CHAT = {"model": MODEL, "messages": TURNS, "max_tokens": 1}

# Who is entitled to a route. The token also opens the user's routes.
ANYBODY, USER, TOKEN, GUEST = "anybody", "the node's user", "this run's token", "a guest"


@dataclass(frozen=True)
class Row:
    """Who is entitled to a route, and how it is called.

    Attributes:
        marks: what entitled callers must get. Without any, they do not call it.
        id: the key in `Site.ids` of what stands for `{id}`.
    """

    who: str
    marks: tuple[str, ...] = ()
    body: Any = None
    query: str = ""
    id: str = "none"


MODEL_ROUTES = {
    "GET /models": Row(USER, (MODEL,)),
    "GET /models/{name}": Row(USER, (MODEL,)),
    "POST /chat/completions": Row(USER, (MODEL,), CHAT),
    "POST /completions": Row(
        USER, (PROMPT,), {"model": MODEL, "prompt": PROMPT, "echo": True, "max_tokens": 1}
    ),
    "POST /responses": Row(USER, body={"model": MODEL, "input": PROMPT}),
    "POST /responses/input_tokens": Row(USER, body={"model": MODEL, "input": PROMPT}),
    "POST /messages": Row(USER, (MODEL,), CHAT),
    "POST /messages/count_tokens": Row(USER, body=CHAT),
    "POST /embeddings": Row(USER, body={"model": MODEL, "input": PROMPT}),
}
PAGE = {"GET /": Row(ANYBODY), "GET /{file}": Row(ANYBODY)}


def under(prefix: str, rows: dict[str, Row]) -> dict[str, Row]:
    return {route.replace(" ", f" {prefix}"): row for route, row in rows.items()}


API = PAGE | MODEL_ROUTES | under("/v1", MODEL_ROUTES) | under("/v1/v1", MODEL_ROUTES)
API |= {
    "GET /health": Row(ANYBODY),
    "POST /markdown": Row(USER, body={"text": PROMPT}),
    "GET /community": Row(USER, (COMMUNITY,)),
    "GET /readers": Row(USER, query=f"model={MODEL}"),
    "PUT /readers": Row(USER, body={"only_local": True}),
    "GET /waits/{id}": Row(USER),
    "GET /examples": Row(TOKEN, (EXAMPLE, PROMPT)),
    "POST /examples": Row(TOKEN, body={"prompt": TURNS, "reply": "changed"}),
    "DELETE /examples/{id}": Row(TOKEN, id="example"),
    "GET /contribution": Row(TOKEN, (COMMUNITY,)),
    "POST /contribution": Row(TOKEN, body={"reviewed": []}),
    "POST /withdrawal": Row(TOKEN, body={"examples": None}),
}
BAN = {"values": {"machine": MACHINE}}
DASHBOARD = PAGE | under("/chat", API)
DASHBOARD |= {
    "GET /health": Row(ANYBODY),
    "GET /ready": Row(ANYBODY),
    "GET /metrics": Row(ANYBODY),
    "GET /open/{ticket}": Row(ANYBODY),  # the ticket is a valid one, as `ps` shows it
    "GET /downloads/{id}/{name}": Row(ANYBODY),  # only the token tells a download's id
    "GET /changes": Row(USER, (MACHINE,)),
    "GET /history": Row(USER, query=f"of={MODEL}/lm_head"),
    "GET /charter": Row(USER, (COMMUNITY, GOVERNOR)),
    "GET /credits": Row(USER, query=f"of={MODEL}"),
    "GET /contributions": Row(USER),
    "POST /pause": Row(USER),
    "POST /resume": Row(USER),
    "GET /owner": Row(TOKEN),
    "GET /rejections": Row(TOKEN),
    "GET /limits": Row(TOKEN),
    "PUT /limits": Row(TOKEN, body={"cpus": "0.5"}),
    "GET /membership": Row(TOKEN, (COMMUNITY,)),
    "DELETE /membership": Row(TOKEN),
    "GET /contributions/{id}": Row(TOKEN, (RECORD,), id="dataset"),
    "POST /governing/commands/{kind}": Row(TOKEN, (MACHINE,), BAN),
    "POST /governing/actions/{kind}": Row(TOKEN, body=BAN),
    "GET /governing/runs": Row(TOKEN),
    "DELETE /governing/runs/{id}": Row(TOKEN),
    "GET /governing/invitations": Row(TOKEN, (INVITATION,)),
    "POST /governing/join": Row(TOKEN, body={"link": ""}),
    "POST /governing/uploads": Row(TOKEN, body="a,b", query="name=a.csv"),
    "POST /governing/uploads/preview": Row(TOKEN, body={}),
    "GET /chat/guests": Row(TOKEN),
    "POST /chat/guests": Row(TOKEN, body={"host": "127.0.0.1"}),
    "DELETE /chat/guests": Row(TOKEN),
    "GET /chat/suggestions": Row(TOKEN, (SUGGESTION,)),
    "POST /chat/suggestions/{id}": Row(TOKEN, id="suggestion"),
    "DELETE /chat/suggestions/{id}": Row(TOKEN, id="suggestion"),
}
SUGGESTED = {"name": SUGGESTION, "prompt": TURNS, "reply": SUGGESTION}
GUESTS = PAGE | {
    "GET /v1/models": Row(GUEST, (MODEL,)),
    "POST /v1/chat/completions": Row(GUEST, (MODEL,), CHAT),
    "POST /markdown": Row(GUEST, (PROMPT,), {"text": PROMPT}),
    "GET /waits/{id}": Row(GUEST),
    "POST /suggestions": Row(GUEST, body=SUGGESTED),
}
ROWS = {"dashboard": DASHBOARD, "api": API, "guests": GUESTS}
STATIC_FILE = re.compile(r"\w+\.(js|css)$")


def routes_in_code(data_dir: Path) -> dict[str, list[str]]:
    """Each server's routes, as in "GET /health"."""
    unused: Any = mock.Mock()
    with mock.patch.object(api_server, "run_app") as run_app:
        asyncio.run(api_server.serve(unused, unused, Access(), unused, data_dir))
    apps = {
        "dashboard": Dashboard(unused, unused, data_dir, "", in_node=True).app(),
        "api": run_app.call_args.args[0],
        "guests": GuestServer(unused, unused, unused, unused).app(),
    }
    return {
        server: [f"{each.method} {each.resource.canonical}" for each in app.router.routes()]
        for server, app in apps.items()
    }


def key_of(route: str) -> str:
    return STATIC_FILE.sub("{file}", route.replace("HEAD ", "GET "))


def test_every_route_has_a_row(tmp_path: Path) -> None:
    for server, routes in routes_in_code(tmp_path).items():
        assert set(map(key_of, routes)) == set(ROWS[server]), server


def credentials(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}", "X-Api-Key": token, "X-Owner-Token": token}


class Site:
    """A governor's node with its marks, after an earlier run, and beside `p2pnet api`."""

    def __init__(self, swarm: Swarm) -> None:
        self._swarm, self.data_dir = swarm, swarm.directory / "shared"
        self.data_dir.mkdir()
        self.data_dir.chmod(0o755)  # as a folder that the user has made
        self.urls: dict[str, str] = {}
        self.tokens: dict[str, str] = {}
        self._start()
        self.earlier_tokens = dict(self.tokens)
        self._api.end()
        self.node.leave()
        self._start()
        self._plant()
        self._routes = routes_in_code(self.data_dir)

    def _start(self) -> None:
        options = "--dashboard", "127.0.0.1:0", "--name", MACHINE
        self.node = self._swarm.join(*options, data_dir=self.data_dir)
        self._api = self._swarm.process(
            "api", "--listen", "127.0.0.1:0", "--json", "--data-dir", str(self.data_dir)
        )
        self._learn("api", self._api.next_event("ready")["chat"])
        self._learn("dashboard", self._run("dashboard", "--no-browser")["controls"])

    def _learn(self, server: str, address: str) -> None:
        self.urls[server], self.tokens[server] = re.split(r"/#\w+=", address)

    def _run(self, *command: str) -> Any:
        done = self._swarm.cli(*command, "--json", node=self.node)
        assert done.rc == 0, done
        return done.json

    def _plant(self) -> None:
        model, data = self._swarm.directory / "model", self._swarm.directory / "data.jsonl"
        published(model, layers=1)
        turns = [*TURNS, {"role": "assistant", "content": RECORD}]
        data.write_text(json.dumps({"messages": turns}) + "\n")
        self._run("community", "create", COMMUNITY, "--by", GOVERNOR)
        self._run("import", str(model), "--name", MODEL)
        self._run("invite", "--machines", "2", "--name", INVITATION)
        dataset = self.node.client.register_data(DATASET, str(data))
        example = self.ask("api", "POST /examples", {"prompt": TURNS, "reply": EXAMPLE})
        link = self.ask("dashboard", "POST /chat/guests", {"host": "127.0.0.1"})["link"]
        self._learn("guests", link["url"])
        self.ask("guests", "POST /suggestions", SUGGESTED)
        (suggestion,) = self.ask("dashboard", "GET /chat/suggestions")
        self.ids = {
            "none": "1",
            "dataset": dataset["dataset_id"],
            "example": example["id"],
            "suggestion": suggestion["id"],
        }

    def ask(self, server: str, route: str, body: Any = None) -> Any:
        """Calls a route with the server's token."""
        method, path = route.split()
        headers = credentials(self.tokens[server])
        status, text = send(Request(method, self.urls[server] + path, headers, body))
        assert status == 200, text
        return json.loads(text.partition("\n\n")[2])

    def calls(self) -> Iterator[tuple[str, Row, Request]]:
        """For each route: its server, its row, and a request without credentials."""
        ticket = with_ticket("", self.tokens["dashboard"]).rpartition("/")[2]
        for server, routes in self._routes.items():
            for route in routes:
                row, (method, path) = ROWS[server][key_of(route)], route.split()
                path = path.format(id=self.ids[row.id], name=MODEL, kind="ban", ticket=ticket)
                url = f"{self.urls[server]}{path}?{row.query}"
                until_text = MACHINE if path == "/changes" else ""
                row = replace(row, marks=()) if method == "HEAD" else row
                yield server, row, Request(method, url, {}, row.body, until_text)

    def state(self) -> list[Any]:
        """All that a route can change."""
        paths = "chat/examples", "chat/suggestions", "chat/guests", "governing/runs"
        (member,) = self.node.client.members()
        return [
            *(self.ask("dashboard", f"GET /{path}") for path in paths),
            self.ask("dashboard", "GET /chat/contribution")["last"],
            member["capabilities"]["paused"],
        ]


@contextmanager
def planted(directory: Path) -> Iterator[Site]:
    with Swarm(directory) as swarm:
        yield Site(swarm)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with planted(tmp_path_factory.mktemp("r40")) as site:
        yield site


def check_gets_nothing(
    site: Site, caller: str, headers: Any, entitled: tuple[str, ...] = ()
) -> int:
    """Calls all routes but those that the caller is entitled to. Returns how many."""
    calls = [
        (row, request._replace(headers=headers(server)))
        for server, row, request in site.calls()
        if row.who not in entitled
    ]
    calls.sort(key=lambda call: call[1].method != "GET")  # a leak shows before anything changes
    before = site.state()
    for (row, request), (status, text) in zip(
        calls, send_as(caller, [request for _, request in calls]), strict=True
    ):
        assert MARK not in text, f"a mark has leaked: {request}"
        assert not any(token in text for token in site.tokens.values()), request
        assert row.who == ANYBODY or status in (401, 403), request
    assert site.state() == before
    return len(calls)


@pytest.mark.parametrize("caller", [OTHER_USER, TUNNEL])
def test_another_user_gets_nothing(site: Site, caller: str, figure: Figure) -> None:
    figure(f"{check_gets_nothing(site, caller, lambda server: {})} routes")


def test_an_earlier_runs_address_gives_nothing(site: Site) -> None:
    def earlier(server: str) -> dict[str, str]:
        return credentials(site.earlier_tokens.get(server, site.earlier_tokens["dashboard"]))

    check_gets_nothing(site, OTHER_USER, earlier)
    check_gets_nothing(site, OWNER, earlier, entitled=(ANYBODY, USER))


def test_a_guest_gets_nothing_but_the_chat(site: Site) -> None:
    guest = credentials(site.tokens["guests"])
    check_gets_nothing(site, OTHER_USER, lambda server: guest, entitled=(GUEST,))


def test_another_site_in_the_owners_browser_gets_nothing(site: Site) -> None:
    check_gets_nothing(site, OWNER, lambda server: {"Sec-Fetch-Site": "cross-site"})


@pytest.mark.parametrize("caller", [OWNER, OTHER_USER], ids=["same user", "holder of the token"])
def test_entitled_callers_get_the_marks(site: Site, caller: str) -> None:
    calls = [
        (row, request._replace(headers=credentials(site.tokens[server])))
        if caller == OTHER_USER
        else (row, request)
        for server, row, request in site.calls()
        if row.marks and (caller == OTHER_USER or row.who == USER)
    ]
    replies = send_as(caller, [request for _, request in calls])
    for (row, request), (status, text) in zip(calls, replies, strict=True):
        assert status == 200, (request, text)
        assert all(mark in text for mark in row.marks), (request, text)
        if row.who == GUEST:
            assert set(re.findall(rf"{MARK}\d", text)) == set(row.marks), request


def test_no_other_user_can_read_the_data_dirs_files(site: Site) -> None:
    def readable(folder: Path) -> Iterator[Path]:
        for path in folder.iterdir():
            if path.lstat().st_mode & (stat.S_IRWXG | stat.S_IRWXO):
                yield from readable(path) if path.is_dir() else [path]

    assert list(readable(site.data_dir)) == []


TRUSTS_LOOPBACK = """
from p2pnet import cli
from p2pnet.platforms.callers import Callers
Callers.is_own_program = lambda *_: True
cli.main()
"""


def test_mutant_that_trusts_loopback(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(swarms, "COMMAND", (swarms.PYTHON, "-c", TRUSTS_LOOPBACK))
    with planted(tmp_path) as site, pytest.raises(AssertionError, match="a mark has leaked"):
        check_gets_nothing(site, OTHER_USER, lambda server: {})
