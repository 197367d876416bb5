"""The routes that serve the chat page's files."""

from __future__ import annotations

from importlib import resources

from aiohttp import web

_SCRIPTS = (
    "access", "cards", "chat", "common", "conversations", "drafts", "examples", "feedback",
    "generation", "guests", "models", "rendering", "sidebar", "waits",
)  # fmt: skip
_TYPES = {"chat.css": "text/css", **{f"{name}.js": "text/javascript" for name in _SCRIPTS}}
PAGE_PATHS = ("/", *(f"/{name}" for name in _TYPES))
_HEADERS = {
    # Inline styles align a table's columns. The only images are icons and the QR code.
    "Content-Security-Policy": "default-src 'none'; script-src 'self'; connect-src 'self'; "
    "style-src 'self' 'unsafe-inline'; img-src data:; base-uri 'none'; form-action 'none'",
    "X-Content-Type-Options": "nosniff",
    "X-DNS-Prefetch-Control": "off",  # a link's host name could carry text from the conversation
    "Cache-Control": "no-store",
}


def owner_url(url: str, token: str) -> str:
    """Returns the chat page's URL for the owner. Browsers never send a URL's fragment."""
    # Browsers refuse a wildcard address.
    url = url.replace("//0.0.0.0:", "//127.0.0.1:").replace("//[::]:", "//[::1]:")
    return f"{url}/#owner={token}"


def add_page(app: web.Application, *, for_guests: bool = False) -> None:
    """Adds the routes of `PAGE_PATHS`, which need no key."""

    async def page(request: web.Request) -> web.Response:
        text = _read("page.html")
        if for_guests:
            text = text.replace("<body>", '<body class="guest">')
        return web.Response(text=text, content_type="text/html", headers=_HEADERS)

    app.router.add_get("/", page)
    for name in _TYPES:
        app.router.add_get(f"/{name}", _file)


async def _file(request: web.Request) -> web.Response:
    name = request.url.name
    return web.Response(text=_read(name), content_type=_TYPES[name], headers=_HEADERS)


def _read(name: str) -> str:
    folder = resources.files("p2pnet.http_api")
    return folder.joinpath(f"static/{name}").read_text("utf-8")
