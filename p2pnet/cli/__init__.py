"""The command line: parses arguments, calls the client and prints the result.

Commands are imported on demand, and import heavy modules inside their functions, so that `--help`
is instant.
"""

from __future__ import annotations

import atexit
import gc
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from functools import partial

import click

from p2pnet import __version__
from p2pnet.cli.help_layout import main_sections
from p2pnet.cli.log import TextLines, dated, plain, print_error
from p2pnet.cli.options import CommandGroup, Debug, help_all_option, shows_all
from p2pnet.cli.output_queue import queued_output
from p2pnet.cli.still_working import watching
from p2pnet.cli.terminal import accept_any_locale, print_last
from p2pnet.platforms.processes import hide_arguments
from p2pnet.platforms.terminal import is_broken_pipe
from p2pnet.wiring import Slot

# Others depend on these commands, so they must go on while their output is not being read.
_SERVERS = ("join", "gateway", "api", "dashboard")
# These commands do not report what they are waiting for.
_LONG_RUNNING = (*_SERVERS, "top", "demo", "sim")
# These may be silent, since they wait for what happens. `join` watches its own start.
_UNWATCHED = (*_LONG_RUNNING, "events", "serve")
# These mostly import modules, which makes many objects and no garbage.
_QUERIES = ("members", "networks", "status", "whereis")
#: What a command says while it has no other output.
_DOING = {
    "chat": "running the model",
    "data": "working on the data",
    "evaluate": "evaluating the model",
    "export": "exporting the model",
    "import": "importing the model",
    "infer": "running the model",
    "plan": "measuring and planning",
    "propose": "preparing the proposal",
    "sign": "checking the proposal",
    "train": "preparing the model and the data",
}
COMMANDS: Slot[click.Command] = Slot("command")


class _Root(CommandGroup):
    """The `p2pnet` command. It imports a subcommand only to list or run it."""

    def sections(self, context: click.Context) -> Mapping[str, Sequence[str]]:
        return main_sections(with_all=shows_all(context))


@click.group(
    cls=_Root,
    example="join",
    params=[help_all_option("all commands")],
    commands=COMMANDS,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100},
)
@click.version_option(__version__, prog_name="p2pnet")
@click.option("--debug", is_flag=True, help="Log everything and show tracebacks.")
@click.pass_context
def cli(context: click.Context, debug: bool) -> None:
    """Train and serve a neural network together, on volunteers' computers.

    If you have a community's link, run `p2pnet join LINK`. To found a community, run `p2pnet join`,
    and then `p2pnet community create NAME` in another terminal.
    """
    Debug.on = debug
    if context.invoked_subcommand in _SERVERS:
        context.with_resource(queued_output())
    handler = logging.StreamHandler()
    handler.setFormatter(TextLines(dated if debug else plain))
    logging.basicConfig(level=logging.DEBUG if debug else logging.WARNING, handlers=[handler])
    if context.invoked_subcommand not in _LONG_RUNNING:
        waits = logging.getLogger("p2pnet.base.waits")
        context.call_on_close(partial(waits.setLevel, waits.level))
        waits.setLevel(logging.INFO)
    if (command := context.invoked_subcommand or "") not in _UNWATCHED:
        context.with_resource(watching(_DOING.get(command, "still working")))
    if not debug:  # libraries' warnings do not help volunteers
        for library in ("libp2p", "multiaddr", "async_service", "anyio", "grpc"):
            logging.getLogger(library).setLevel(logging.CRITICAL)


def main() -> None:
    """The entry point: reports every error as one sentence and an exit code."""
    # Arguments have links, API keys, prompts and private names.
    command = next((word for word in sys.argv[1:3] if word in COMMANDS), "")
    hide_arguments("p2pnet", command)
    if command in _QUERIES:
        gc.disable()
        atexit.register(gc.freeze)  # or the interpreter collects once more as it ends
    accept_any_locale()
    # Otherwise numpy merges adapters on all cores, whatever `--cpus` says.
    os.environ.setdefault("OPENBLAS_NUM_THREADS", "1")
    try:
        # On Windows, click would expand patterns and variables even in quoted arguments.
        sys.exit(cli.main(prog_name="p2pnet", standalone_mode=False, windows_expand_args=False))
    except (click.exceptions.Abort, KeyboardInterrupt):
        click.echo("p2pnet: interrupted", err=True)
        sys.exit(130)
    except click.ClickException as error:
        error.show()
        sys.exit(error.exit_code)
    except Exception as error:
        if is_broken_pipe(error):
            sys.stderr.close()
            sys.exit(1)
        if Debug.on:
            raise
        from p2pnet.cli.error_messages import message_of

        print_last("", end="")  # discards output that cannot be written
        print_error(message_of(error))
        sys.exit(1)
