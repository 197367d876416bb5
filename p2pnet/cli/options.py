"""Options, parameter types and command classes that several commands share."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Coroutine, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeVar

import click

from p2pnet.base.datadir import DataDir, default_data_dir
from p2pnet.cli import still_working
from p2pnet.cli.help_layout import write_commands, write_description, write_options
from p2pnet.cli.output import print_result
from p2pnet.errors import UsageError

if TYPE_CHECKING:
    from p2pnet.api.blocking import Client
    from p2pnet.client.node_connection import NodeConnection
    from p2pnet.client.query_client import QueryClient

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")


class Debug:
    """Whether --debug was given."""

    on = False


class Parsed(click.ParamType[Any]):
    """A click type that converts text with `parse`, which raises UsageError on bad input."""

    def __init__(self, name: str, parse: Callable[[str], Any]) -> None:
        self.name = name
        self._parse = parse

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Any:
        try:
            return self._parse(value) if isinstance(value, str) else value
        except UsageError as error:
            self.fail(str(error), param, context)


def _peer(text: str) -> str:
    from p2pnet.base.keys import pasted_peer_id

    return pasted_peer_id(text)


PEER = Parsed("peer", _peer)
WEIGHT_FORMAT = click.Choice(["float32", "bfloat16", "int8", "int4"])
_SHOW_ALL = "p2pnet.help_all"


def shows_all(context: click.Context) -> bool:
    """Whether the help text is being formatted for --help-all."""
    return _SHOW_ALL in context.meta


def help_all_option(subject: str) -> click.Option:
    """Returns --help-all, which also shows the `subject` that --help omits."""

    def show(context: click.Context, _: click.Parameter, given: bool) -> None:
        if given and not context.resilient_parsing:
            context.meta[_SHOW_ALL] = True
            click.echo(context.get_help(), color=context.color)
            context.exit()

    return click.Option(
        ["--help-all"], is_flag=True, is_eager=True, expose_value=False, callback=show,
        help=f"Show this message with {subject}.",
    )  # fmt: skip


class _AdvancedOption(click.Option):
    """An option that --help-all lists and --help omits."""

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        return super().get_help_record(ctx) if shows_all(ctx) else None


def option(*names: str, advanced: bool = False, **attrs: Any) -> Callable[[F], F]:
    """Like `click.option`. Only --help-all lists an `advanced` one; a `Command` then has that."""
    return click.option(*names, cls=_AdvancedOption if advanced else None, **attrs)


class Command(click.Command):
    """A command whose help begins with an example.

    Only --help-all shows its description from the sentence that begins with "JSON" on.

    Args:
        example: a typical command line, without the leading `p2pnet`.
    """

    def __init__(self, *args: Any, example: str = "", **attrs: Any) -> None:
        super().__init__(*args, **attrs)
        self.example = example
        has_advanced = any(isinstance(param, _AdvancedOption) for param in self.params)
        omitted = ["all options"] if has_advanced else []
        omitted += ["JSON keys"] if "JSON" in f"{self.help} {self.epilog}" else []
        if omitted:
            self.params.append(help_all_option(" and ".join(omitted)))

    def format_help_text(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_description(formatter, self.example, self.help or "", with_json=shows_all(ctx))


class SectionedCommand(Command):
    """A command whose help lists its options under headings, unless it shows only a few.

    Args:
        sections: the flags under each heading, separated by spaces. All other options come last.
    """

    def __init__(self, *args: Any, sections: Mapping[str, str], **attrs: Any) -> None:
        super().__init__(*args, **attrs)
        self.sections = {heading: flags.split() for heading, flags in sections.items()}

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        write_options(formatter, ctx, self.sections)


class CommandGroup(Command, click.Group):
    """A command group that refuses repeated options, and lists untruncated summaries."""

    command_class = Command

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, command, rest = super().resolve_command(ctx, args)
        if command is not None and not ctx.resilient_parsing:
            refuse_repeats(click.Context(command, ctx, name, **command.context_settings), rest)
        return name, command, rest

    def sections(self, context: click.Context) -> Mapping[str, Sequence[str]]:
        """The names of the commands to list in the help text, by heading."""
        return {"Commands": self.list_commands(context)}

    def format_commands(self, context: click.Context, formatter: click.HelpFormatter) -> None:
        write_commands(formatter, self.commands, self.sections(context))


def refuse_repeats(context: click.Context, args: list[str]) -> None:
    """Raises click.UsageError if an option that takes one value is given several.

    click itself would silently keep the last one.
    """
    command = copy.copy(context.command)
    command.params = [copy.copy(param) for param in command.params]
    single = [
        param
        for param in command.params
        if isinstance(param, click.Option) and not (param.multiple or param.is_flag or param.count)
    ]
    for param in single:
        param.multiple = True
    try:
        given, _, order = command.make_parser(context).parse_args(list(args))
    except click.UsageError:
        return  # the command reports the error itself
    for used in order:
        values: Sequence[object] = given[str(used.name)] if used in single else ()
        if any(value != values[0] for value in values):
            flag = max(used.opts, key=len)
            raise click.UsageError(
                f"{flag} takes one value, but is given {len(values)} times: give it once", context
            )


def _range(least: float | None, most: float | None) -> str:
    """Describes a range in words, instead of click's 1<=x<=9."""
    if least is None:
        return "" if most is None else f"{most} or less"
    return f"{least} or more" if most is None else f"{least} to {most}"


class Integer(click.IntRange):
    """An integer range with readable error messages."""

    name = "whole number"

    def _describe_range(self) -> str:
        return _range(self.min, self.max)


class FiniteFloat(click.FloatRange):
    """A float range that rejects infinity and NaN."""

    name = "number"

    def _describe_range(self) -> str:
        return _range(self.min, self.max)

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> float:
        number = float(super().convert(value, param, context))
        if not math.isfinite(number):
            self.fail(f"{value!r} is not a valid number.", param, context)
        return number


class AnyPath(click.Path):
    """A path that must not be empty, so that an unset variable does not mean the current one."""

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Any:
        if value == "":
            self.fail("the name is empty: is a variable unset?", param, context)
        return super().convert(value, param, context)


class NewFile(AnyPath):
    """An output file. Its directory is checked up front, before any work is done."""

    def __init__(self) -> None:
        super().__init__(dir_okay=False, path_type=Path)

    def convert(
        self, value: Any, param: click.Parameter | None, context: click.Context | None
    ) -> Any:
        path = super().convert(value, param, context)
        if not path.parent.is_dir():
            self.fail(f"there is no directory {path.parent}: create it first", param, context)
        return path


overwrite_option = click.option(
    "--overwrite", is_flag=True, help="Replace the output file if it exists, unless it is an input."
)


def _quiet_for_json(_: click.Context, __: click.Parameter, as_json: bool) -> bool:
    if as_json:
        still_working.stop()
    return as_json


json_option = click.option(
    "--json", "as_json", is_flag=True, callback=_quiet_for_json, help="Print JSON."
)


def data_dir_option(command: F) -> F:
    return click.option(
        "--data-dir",
        # An unreadable directory gets a better error later, which names its owner.
        type=AnyPath(file_okay=False, readable=False, path_type=Path),
        default=default_data_dir,
        callback=lambda _, __, path: path and path.expanduser(),
        show_default="$P2PNET_DATA_DIR or ~/.p2pnet",
        help="The node's directory.",
    )(command)


allow_origin_option = partial(
    option,
    "--allow-origin", "origins", multiple=True, envvar="P2PNET_API_ALLOW_ORIGIN", show_envvar=True,
    metavar="ORIGIN",
    help="Allow browser access (CORS) to the API from this origin, such as http://localhost:3000; "
    "repeatable. '*' allows all, and needs an API key.",
)  # fmt: skip


def traces_option(command: F, **more: Any) -> F:
    """Adds --traces, whose value is for `begin_tracing`."""
    return option(
        "--traces", metavar="URL", default="", **more,
        help="Send traces of training and inference to this OpenTelemetry collector, such as "
        "http://127.0.0.1:4318. Default: $OTEL_EXPORTER_OTLP_ENDPOINT.",
    )(command)  # fmt: skip


def traced(command: F) -> F:
    """Adds --traces, and starts tracing if it is given."""

    def begin(_: click.Context, __: click.Parameter, url: str) -> None:
        if url:
            from p2pnet.hops.otlp import begin_tracing

            begin_tracing(url)

    return traces_option(command, advanced=True, expose_value=False, callback=begin)


@dataclass(frozen=True, slots=True)
class CommonOptions:
    """The options of every command that connects to a swarm."""

    data_dir: Path
    bootstrap: tuple[str, ...]
    kad_protocol: str | None
    as_json: bool

    @contextmanager
    def connect(self, *, allow_strangers: bool = False) -> Iterator[Client]:
        """Opens a client, for use in a `with` statement."""
        from p2pnet.api.blocking import Client
        from p2pnet.cli.error_messages import advising_restart

        client = Client(
            self.bootstrap,
            data_dir=self.data_dir,
            kad_protocol=self.kad_protocol,
            allow_strangers=allow_strangers,
        )
        with client, advising_restart(client):
            yield client

    def query(self) -> AbstractContextManager[QueryClient]:
        """Like `connect`, for commands that handle no tensors."""
        return query(self.data_dir, self.bootstrap, self.kad_protocol)

    def ask(self, question: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        """Connects like `query`, and returns the result of `question(session, *args)`."""
        with self.query() as client:
            return client.run(question(client.session, *args))

    def ask_node(self, question: Callable[[NodeConnection], Coroutine[Any, Any, T]]) -> T:
        """Like `ask`, and faster, for a question that needs no peer."""
        from p2pnet.client.node_connection import ask_once

        if self.bootstrap:
            return self.ask(question)
        return ask_once(DataDir(self.data_dir).socket(), question)

    def print(self, value: Any, text: str | Iterable[str], none: str = "") -> None:
        print_result(value, self.as_json, text, none)


@contextmanager
def query(
    data_dir: Path, bootstrap: tuple[str, ...] = (), kad_protocol: str | None = None
) -> Iterator[QueryClient]:
    """Opens a client for commands that handle no tensors, and so work in a light install."""
    from p2pnet.cli.error_messages import advising_restart
    from p2pnet.client.query_client import open_query_client

    with open_query_client(data_dir, bootstrap, kad_protocol) as client, advising_restart(client):
        yield client


def client_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Adds the `CommonOptions`, which the command receives as `common`."""

    @data_dir_option
    @option(
        "--bootstrap", multiple=True, metavar="SOURCE",
        help="Connect through this link, a public swarm's multiaddr, or a file or URL with them, "
        "instead of the local node; repeatable.",
    )  # fmt: skip
    @option(
        "--kad-protocol", envvar="P2PNET_KAD_PROTOCOL", show_envvar=True, metavar="ID",
        advanced=True, help="With --bootstrap: the swarm's DHT protocol id, if not the default.",
    )  # fmt: skip
    @json_option
    @wraps(command)
    def call(data_dir: Path, bootstrap: tuple[str, ...], as_json: bool, **given: Any) -> Any:
        common = CommonOptions(data_dir, bootstrap, given.pop("kad_protocol"), as_json)
        return command(common=common, **given)

    return call
