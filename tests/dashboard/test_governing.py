"""Governors' buttons do what their commands do, in the background, and only for the owner."""

from __future__ import annotations

import asyncio
import inspect
import logging
import shlex
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import click
import pytest
from click.core import ParameterSource
from dashboard_server import (
    COMMUNITY,
    METHODS,
    bearer,
    in_virtual_time,
    on_asyncio,
    recording_client,
    served,
)

from p2pnet.api.async_client import AsyncClient
from p2pnet.api.async_network import AsyncNetwork
from p2pnet.base.waits import waiting
from p2pnet.cli import cli
from p2pnet.client.connection import RetryBudget
from p2pnet.client.submission import name_taken
from p2pnet.community.charters import charters
from p2pnet.dashboard.governing import actions
from p2pnet.dashboard.governing.comparison_view import comparison_of
from p2pnet.dashboard.governing.runner import KEPT_ACTIONS_MAX, ActionRunner
from p2pnet.errors import UsageError, WorseReleaseError
from p2pnet.http_api.http_owner import new_token

NOTE = "--json; it's $(new)"
ONE_CALL = [
    ("accept", {"dataset": "d1"}),
    ("accept", {"dataset": "d1", "without": [0, 4]}),
    ("found", {"name": "atlas", "by": NOTE}),
    ("found", {"name": "Chess Club", "private": False}),
    ("reject", {"dataset": "d1"}),
    ("remove", {"dataset": "d1"}),
    ("compare", {"model": "week1", "release": "best"}),
    ("release", {"model": "week1", "release": 60, "why": NOTE}),
    ("release", {"release": "v1", "compare": False}),
    ("sign", {"proposal": "1a2b", "compare": False}),
    ("compare-proposal", {"proposal": "1a2b"}),
    ("sign", {"proposal": "1a2b", "fingerprints": "12-34, 56-78"}),
    ("object", {"proposal": "1a2b", "why": NOTE}),
    ("withdraw-signature", {"proposal": "1a2b", "why": NOTE}),
    ("invite", {"machines": 3, "name": NOTE, "registered": True}),
    ("make-private", {}),
    ("revoke", {"invitation": "1a2b"}),
    ("ban", {"machine": "12D3"}),
    ("ban", {"machine": "12D3", "lift": True}),
    ("appoint", {"machine": "12D3", "fingerprint": "12-34", "threshold": 2}),
]


def parsed(words: list[str]) -> click.Context:
    command: Any = cli
    while isinstance(command, click.Group):
        name, *words = words
        command = command.get_command(click.Context(command), name)
    return command.make_context(name, words)


@on_asyncio
@pytest.mark.parametrize(("kind", "values"), ONE_CALL)
async def test_an_action_calls_the_client_with_its_commands_arguments(kind, values) -> None:
    action, client = actions.ACTIONS[kind](**values), recording_client()
    await action.run(client)
    ((method, args, kwargs),) = client.method_calls
    called = inspect.signature(getattr(AsyncClient, method)).bind(client, *args, **kwargs).arguments
    del called["self"]
    if kind == "revoke":
        called["invitation"] = called.pop("name")
    context = parsed(action.command())
    assert method == METHODS.get(context.info_name, context.info_name)
    assert called == {name: context.params[name] for name in called}
    for name in context.params.keys() - called.keys():
        assert context.get_parameter_source(name) is not ParameterSource.COMMANDLINE


@on_asyncio
async def test_pruning_is_limited_to_the_networks_that_were_shown() -> None:
    names, client = ("week1", "-week1-7"), recording_client()
    await (action := actions.Prune(networks=names)).run(client)
    client.prune.assert_called_once_with(names, withdrawn=True)
    assert {"numbers": names, "withdrawn": True}.items() <= parsed(action.command()).params.items()


@on_asyncio
async def test_training_has_the_commands_defaults_and_can_be_stopped() -> None:
    others = {"train", "stop", "prune", "withdraw"}  # the last is in community/test_withdrawal.py
    with_files = {"import", "export", "contribute"}  # see governance/test_page_files.py
    assert {kind for kind, _ in ONE_CALL} | others | with_files == set(actions.ACTIONS)
    client, network = recording_client(), AsyncMock(spec=AsyncNetwork)
    client.network.return_value = network.fine_tune.return_value = network
    train = actions.Train(model="smol", name="week1")
    await train.run(client)
    assert " ".join(train.command()) == "train smol --adapter r=8 --name week1 --detach"
    given = {key: value for key, value in network.fine_tune.call_args.kwargs.items() if value}
    assert given == {"adapter": "r=8", "name": "week1", "detach": True}

    train = actions.Train(model="digits", epochs=3, batch_size=8, rehearsal=0)
    await train.run(client)
    given = dict(network.fine_tune.call_args.kwargs)
    given["adapter_name"] = given.pop("name")
    assert given.items() <= parsed(train.command()).params.items()

    await (stop := actions.Stop(model="week1")).run(client)
    client.network.assert_awaited_with(parsed(stop.command()).params["name"])
    network.stop_job.assert_awaited_once()


@pytest.mark.parametrize(
    ("pasted", "source"),
    [
        ("https://huggingface.co/org/model", "org/model"),
        ("hf.co/org/model/tree/main/?a=b", "org/model"),
        ("https://huggingface.co/org/model/blob/v2/q4.gguf", "org/model/q4.gguf@v2"),
    ],
)
def test_a_models_address_on_hugging_face_names_it(pasted: str, source: str) -> None:
    assert actions.Import(source=pasted, name="base").source == source


@on_asyncio
async def test_a_taken_name_gets_advice_for_the_page() -> None:
    client = recording_client()
    client.import_model.side_effect = name_taken(SimpleNamespace(name="base", network_id="1"))
    running = ActionRunner(lambda: nullcontext(client))
    run = running.start(actions.Import(source="org/model", name="base"), {})
    await asyncio.gather(*running._tasks.values())
    assert run.error == "a model or a version has that name already: try again with another"


def test_a_worse_or_missing_comparison_is_a_warning() -> None:
    def warnings(comparison: Any) -> list[str]:
        return comparison_of(comparison)["warnings"]

    row = dict.fromkeys(("candidate", "current", "base", "samples", "problem", "replies"))
    row |= {"stops_chatting": False, "loss_rises_clearly": True}
    assert warnings(None) == ["there is no earlier model to compare it with"]
    failed = row | {"worse_than": [], "problem": "v1 is offline"}
    assert warnings(failed) == ["the comparison is incomplete: v1 is offline"]
    row |= {"candidate": {"name": "new", "loss": 2}, "current": {"name": "old", "loss": 1}}
    assert "new is worse than" in warnings(row | {"worse_than": ["current"]})[0]


@on_asyncio
@pytest.mark.parametrize("action", [actions.Release(release=9), actions.Sign(proposal="1a2b")])
async def test_a_worse_release_is_shown_instead_of_signed(action: actions.Action) -> None:
    row = dict.fromkeys(("candidate", "current", "base", "samples", "problem", "replies"))
    row |= {"stops_chatting": True, "loss_rises_clearly": False, "worse_than": []}
    client = recording_client()
    client.propose.side_effect = client.sign.side_effect = WorseReleaseError("it is worse", row)
    assert "can chat" in (await action.run(client))["stopped_by"]["warnings"][0]
    assert client.method_calls[0].kwargs["compare"] is True


# The runner


@in_virtual_time
async def test_a_run_reports_its_wait_its_own_warnings_and_its_error() -> None:
    logger, client = logging.getLogger("p2pnet.test"), recording_client()

    async def propose(**changes: object) -> None:
        logger.warning("its own")
        await RetryBudget("a host", 0.1).wait(UsageError("it has moved"))
        assert run.waiting == "waiting for a host: it has moved"
        logger.warning("waiting for a host, for up to 60 s")
        with waiting("a trusted node"):
            await asyncio.sleep(10)
        raise UsageError("you are no governor")

    client.propose = propose
    runner = ActionRunner(lambda: nullcontext(client))
    run = runner.start(actions.Accept(dataset="d1"), {})
    assert runner.start(actions.Accept(dataset="d1"), {}) is run
    with pytest.raises(UsageError, match="still being signed"):
        runner.start(actions.Accept(dataset="d2"), {})
    await asyncio.sleep(6)
    logger.warning("the node's")
    assert (run.to_json()["state"], run.waiting) == ("running", "waiting for a trusted node")
    await asyncio.sleep(6)
    assert (run.error, run.warnings) == ("you are no governor", ["its own"])


@in_virtual_time
async def test_runs_are_limited_and_can_be_interrupted() -> None:
    client = recording_client()
    client.drop_data = lambda name: asyncio.Event().wait()
    runner = ActionRunner(lambda: nullcontext(client))
    stuck = [runner.start(actions.Reject(dataset=name), {}) for name in "abcd"]
    with pytest.raises(UsageError, match="4 actions are running"):
        runner.start(actions.Reject(dataset="e"), {})
    await runner.dismiss(stuck.pop().id)
    for _ in range(2 * KEPT_ACTIONS_MAX):
        runner.start(actions.Ban(machine="12D3"), {})
        await asyncio.sleep(1)
    assert (len(runner.runs), list(runner.runs.values())[:3]) == (KEPT_ACTIONS_MAX, stuck)
    await runner.close()
    assert {run.error for run in stuck} == {"it was interrupted"}


# The routes


@on_asyncio
async def test_only_this_runs_token_from_this_site_governs(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("P2PNET_API_TOKEN", "api-key")
    async with served(tmp_path, monkeypatch) as (http, client, token):
        others = [
            {},
            *map(bearer, ("", "é", "api-key", new_token(), f"{token}0")),
            {"X-Api-Key": token, "Cookie": f"token={token}"},
            bearer(token) | {"Origin": "http://127.0.0.1:1"},
            bearer(token) | {"Origin": "null"},
            bearer(token) | {"Host": "rebound.example"},
        ]
        routes = [(each.method, each.resource.canonical) for each in http.app.router.routes()]
        routes = [(method, path) for method, path in routes if path.startswith("/governing/")]
        for path in ("actions/{kind}", "join", "uploads", "uploads/preview"):
            assert ("POST", f"/governing/{path}") in routes
        body = {"values": {"machine": "12D3"}}
        for method, path in routes:
            for headers in others:
                url = path.format(kind="ban", id="1")
                reply = await http.request(method, url, headers=headers, json=body)
                assert reply.status == 403, (path, headers)
                assert "Access-Control-Allow-Origin" not in reply.headers
        assert (await http.get("/owner", headers=bearer("api-key"))).status == 403
        assert (await http.get("/chat/")).headers["X-Frame-Options"] == "SAMEORIGIN"
        assert "frame-ancestors 'none'" in (await http.get("/")).headers["Content-Security-Policy"]
        assert client.method_calls == []

        await http.post("/governing/actions/ban", headers=bearer(token), json=body)
        (run,) = await (await http.get("/governing/runs", headers=bearer(token))).json()
        client.ban.assert_awaited_once_with("12D3", lift=False)
        assert run["state"] == "done"
        assert shlex.split(run["command"])[1:] == [
            "community",
            "ban",
            "12D3",
            "--data-dir",
            str(tmp_path),
        ]


@on_asyncio
async def test_bad_input_gets_a_sentence_and_starts_nothing(tmp_path, monkeypatch) -> None:
    async with served(tmp_path, monkeypatch) as (http, client, token):
        charters.choose(tmp_path, "f" * 32, COMMUNITY)
        for kind, values, status, words in (
            ("accept", {"dataset": "./notes.txt"}, 400, "the dataset must be one word"),
            ("train", {"model": "smol", "name": "week 1"}, 400, "the name must be one word"),
            ("train", {"model": "--help"}, 400, "the model must be one word"),
            ("invite", {"machines": 0}, 400, "check the machines"),
            ("invite", {"machines": 1, "dnsaddr": "a"}, 400, "check the dnsaddr"),
            ("accept", {"dataset": "d1", "without": [-1]}, 400, "check the without"),
            ("found", {"name": "--public"}, 400, "begin the name with a letter"),
            ("train", {"model": "lm", "name": "my lab"}, 400, "the name must be one word"),
            ("import", {"source": str(tmp_path), "name": "m"}, 400, "as Hugging Face does"),
            ("import", {"source": "a/b/../c.gguf", "name": "m"}, 400, "as Hugging Face does"),
            ("export", {"community": "../a", "release": 1}, 400, "must be one word"),
            ("invite", [], 400, "check the values"),
            ("purge", {}, 404, "no such action"),
            ("accept", {"dataset": "d1"}, 409, f"charter show {COMMUNITY}"),
        ):
            path, body = f"/governing/actions/{kind}", {"values": values}
            reply = await http.post(path, headers=bearer(token), json=body)
            assert (reply.status, words in (await reply.json())["error"]) == (status, True)
        assert client.method_calls == []


@on_asyncio
async def test_joining_needs_a_valid_name_and_the_nodes_own_server(tmp_path, monkeypatch) -> None:
    async with served(tmp_path, monkeypatch) as (http, _, token):
        for body, status, words in (
            ({}, 400, "check the link"),
            ({"link": "x", "name": "n" * 33}, 400, "check the name"),
            ({"link": "x", "name": "a\nb"}, 409, "invisible"),
            ({"link": "x"}, 409, "p2pnet join LINK"),
        ):
            reply = await http.post("/governing/join", headers=bearer(token), json=body)
            assert (reply.status, words in (await reply.json())["error"]) == (status, True)
