"""`p2pnet api`: an OpenAI- and Anthropic-compatible HTTP API for language models."""

from __future__ import annotations

import click

from p2pnet.base import source_code
from p2pnet.cli.input_options import local_option
from p2pnet.cli.options import Command, CommonOptions, allow_origin_option, client_options
from p2pnet.cli.terminal import stop_event
from p2pnet.errors import LocalError, UsageError, file_errors


@click.command(cls=Command, example="api --listen 127.0.0.1:8000")
@click.option(
    "--listen", "address", default="127.0.0.1:8000", show_default=True, metavar="HOST:PORT",
    help="The address to listen on; port 0 picks a free one.",
)  # fmt: skip
@click.option(
    "--token", default="", envvar="P2PNET_API_TOKEN", show_envvar=True, metavar="SECRET",
    help="The API key that all clients must send. Without one, the address must be loopback, and "
    "only your own programs are served.",
)  # fmt: skip
@click.option(
    "--releases-only", is_flag=True,
    help="Serve only your community's releases, and none of its other networks.",
)  # fmt: skip
@local_option
@allow_origin_option()
@client_options
def api(
    address: str,
    token: str,
    releases_only: bool,
    local: bool | None,
    origins: tuple[str, ...],
    common: CommonOptions,
) -> None:
    """Serve language models over an OpenAI-compatible HTTP API.

    Give clients the printed base URL. Anthropic's Messages API and a chat page are served too.
    JSON: {"event": "ready", "url", "base_url", "chat"}. `chat` is the page's address with this
    run's token, which lets you save corrected replies on this machine, and contribute them.
    """
    import asyncio

    from p2pnet.api.async_client import AsyncClient
    from p2pnet.client.inference.prompt_choice import store_choice
    from p2pnet.http_api.access import Access
    from p2pnet.http_api.http_server import listen, url_of
    from p2pnet.http_api.page import owner_url
    from p2pnet.http_api.server import serve

    access = Access(token, origins)
    source_code.pin()

    async def run() -> None:
        stop = stop_event(common.as_json)
        client = AsyncClient(
            common.bootstrap, data_dir=common.data_dir, kad_protocol=common.kad_protocol
        )
        async with client:
            if releases_only and await client.session.community() is None:
                raise UsageError("--releases-only needs a community: join one, or omit the flag")
            await store_choice(client.session, local)
            with listen(address, token) as listener:
                url = url_of(listener)
                chat = owner_url(url, access.owner.token) if _can_save(common) else None
                lines = [f"Chat at {url}, or give programs the base URL {url}/v1"]
                if chat:
                    lines += [f"To correct replies, open this address, and do not share it: {chat}"]
                row = {"event": "ready", "url": url, "base_url": f"{url}/v1", "chat": chat}
                common.print(row, [*lines, "Ctrl-C ends it."])
                await serve(
                    client,
                    listener,
                    access,
                    stop,
                    common.data_dir if chat else None,
                    releases_only=releases_only,
                    local=bool(local),
                )

    asyncio.run(run())


def _can_save(common: CommonOptions) -> bool:
    """Whether the data dir can hold the user's key and examples. A read-only container's cannot."""
    from p2pnet.net import identity

    data_dir = common.data_dir.expanduser()
    try:
        with file_errors(f"{data_dir} cannot be created"):  # `api --bootstrap` needs no node
            data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        identity.load_or_create(data_dir / "owner")
    except LocalError as error:
        click.echo(f"p2pnet: the chat page cannot save corrections: {error}", err=True)
        return False
    return True
