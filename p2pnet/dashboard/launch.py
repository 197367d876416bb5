"""The address with which a browser is started, and which every user of the machine sees in `ps`.

So it has no token, but a ticket that expires soon, and that only the same user can redeem.
"""

from __future__ import annotations

import hmac

from aiohttp import web

from p2pnet.base.clock import wall_ms
from p2pnet.http_api.http_owner import Owner, is_secret

TICKET_MS = 120_000  # for a browser's cold start


def with_token(url: str, token: str) -> str:
    """Returns the dashboard's URL for the node's owner. Browsers never send a URL's fragment."""
    return f"{url}/#token={token}"


def with_ticket(url: str, token: str) -> str:
    """Returns a URL that leads the owner's browser to `with_token`."""
    return f"{url}/open/{_ticket(token, str(wall_ms() + TICKET_MS))}"


async def redeem(owner: Owner, request: web.Request) -> web.Response:
    """GET /open/{ticket}: redirects to the page, and gives the owner its token."""
    ticket = request.match_info["ticket"]
    expires_at_ms = ticket.partition("-")[0]
    is_valid = (
        is_secret(ticket, _ticket(owner.token, expires_at_ms))
        and wall_ms() < int(expires_at_ms)
        and await owner.is_caller(request)
    )
    page = with_token("", owner.token) if is_valid else "/"
    return web.Response(status=303, headers={"Location": page})


def _ticket(token: str, expires_at_ms: str) -> str:
    signature = hmac.digest(token.encode(), expires_at_ms.encode(errors="replace"), "sha256")
    return f"{expires_at_ms}-{signature[:16].hex()}"
