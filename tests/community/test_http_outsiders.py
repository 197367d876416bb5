"""Every route of a node's HTTP servers refuses callers other than the node's user.

The servers act with that user's keys, so a community's gate admits whatever they ask of the node.
"""

import pytest
from aiohttp.test_utils import TestClient, TestServer

from p2pnet.dashboard.server import Dashboard
from p2pnet.http_api.access import Access
from p2pnet.http_api.page import PAGE_PATHS
from p2pnet.http_api.server import Api

pytestmark = pytest.mark.runs_on("asyncio")

FOREIGN = {"Origin": "https://site.example"}, {"Host": "site.example"}


async def answered(app, headers):
    """The paths at which a request with these headers reaches a handler."""
    routes = [(route.method, route.resource.canonical) for route in app.router.routes()]
    found = set()
    async with TestClient(TestServer(app)) as client:
        for method, path in routes:
            async with client.request(method, path, headers=headers) as response:
                if response.status not in (401, 403):
                    found.add(path)
    assert len(routes) > 10
    return found


@pytest.mark.parametrize("headers", FOREIGN, ids=["other origin", "other host"])
async def test_servers_on_loopback_refuse_other_sites(tmp_path, headers):
    assert not await answered(Dashboard(None, None, tmp_path, "token", in_node=True).app(), headers)
    assert not await answered(Api(None, Access()).app(), headers)


async def test_what_another_site_embeds_gets_only_static_pages():
    embedded = {"Sec-Fetch-Site": "cross-site"}  # an image or a script has no Origin
    assert await answered(Api(None, Access()).app(), embedded) == {*PAGE_PATHS, "/health"}


async def test_without_the_api_key_only_static_pages_are_served():
    app = Api(None, Access("secret")).app()
    assert await answered(app, {"Authorization": "Bearer guess"}) == {*PAGE_PATHS, "/health"}
