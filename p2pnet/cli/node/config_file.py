"""The configuration file for `join`'s flags: `config.toml` in the data dir, or `--config`.

In order of precedence: flags, environment variables, the file, the flags remembered from the last
run, defaults.
"""

from __future__ import annotations

import difflib
import os
import tomllib
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from p2pnet.base.datadir import default_data_dir, read_whole
from p2pnet.base.text import decode_text
from p2pnet.cli.node import saved_flags
from p2pnet.cli.options import AnyPath, F, SectionedCommand, shows_all
from p2pnet.cli.options import option as cli_option
from p2pnet.errors import MalformedError, P2PNetError, UsageError
from p2pnet.platforms.paths import has_separator

CONFIG_FILE = "config.toml"
CONFIG_BYTES_MAX = 1 << 20
# Environment variables that these options read through their defaults or later, not through click.
_VARIABLES = {"bootstrap": "P2PNET_BOOTSTRAP", "data_dir": "P2PNET_DATA_DIR"}
FLAG, ENVIRONMENT, REMEMBERED, DEFAULT = "flag", "environment", "remembered", "default"
_SOURCES = "p2pnet.sources"  # in a context's `meta`


def config_option(command: F) -> F:
    """Adds --config and --forget to a `ConfigurableCommand`."""
    command = cli_option(
        "--forget", type=click.Choice([saved_flags.ALL, *saved_flags.SAVED_KEYS]), multiple=True,
        metavar="FLAG|all", advanced=True, expose_value=False,
        help="Drop a flag that is remembered from the last run, such as service. Repeatable.",
    )(command)  # fmt: skip
    return cli_option(
        "--config", type=AnyPath(dir_okay=False), metavar="FILE", advanced=True, expose_value=False,
        help="A TOML file with values for these flags, such as memory = \"4GiB\". "
        f"Default: {CONFIG_FILE} in the data directory, if it exists.",
    )(command)  # fmt: skip


@dataclass(frozen=True, slots=True)
class _Sources:
    """The values from the command line, the file at `path` and the last run, by parameter name."""

    given: Mapping[str, Any]
    path: Path | None
    in_file: Mapping[str, Any]
    last_run: saved_flags.Flags  # by key


class ConfigurableCommand(SectionedCommand):
    """A command whose options may also come from the configuration file or from the last run.

    Its argument `link` is short for --community, or if it is a swarm's, for --bootstrap.
    """

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        given, _, _ = self.make_parser(ctx).parse_args(args=list(args))
        help_option = self.get_help_option(ctx)
        wants_help = given.get("help_all") or (help_option and given.get(str(help_option.name)))
        if ctx.resilient_parsing or wants_help:
            return super().parse_args(ctx, args)
        from p2pnet.bootstrap.link import is_swarm_link

        if isinstance(link := given.get("link"), str) and is_swarm_link(link):
            given["bootstrap"] = [link, *_several(given, "bootstrap")]
            args = ["--bootstrap", link, *args]
        elif isinstance(link, str):
            if given.setdefault("community", link) != link:
                raise click.UsageError("LINK is short for --community: give only one of them", ctx)
            args = ["--community", link, *args]
        sources = ctx.meta[_SOURCES] = self._read_sources(given)
        options = _options(self)
        values = {
            str(options[key].name): _as_given(
                Path(saved_flags.FLAGS_FILE), key, value, options[key]
            )
            for key, value in sources.last_run.items()
            if key in options
        }
        ctx.default_map = {
            name: value
            for name, value in {**values, **sources.in_file}.items()
            if not os.environ.get(_VARIABLES.get(name, ""))
        }
        try:
            return super().parse_args(ctx, args)
        except click.BadParameter as error:
            param, name = error.param, str(error.param and error.param.name)
            if param is None or ctx.get_parameter_source(name) is not ParameterSource.DEFAULT_MAP:
                raise
            if name in sources.in_file:
                raise UsageError(f"{sources.path}: {_key(param)}: {error.message}") from None
            raise UsageError(f"{error.message.rstrip('.')}{_how_to_forget(_key(param))}") from None

    def invoke(self, ctx: click.Context) -> Any:
        """Runs the command. An error about a remembered flag points that out, since the user did
        not type it.
        """
        try:
            return super().invoke(ctx)
        except P2PNetError as error:
            for setting in settings_of(ctx):
                paths = [
                    text for text in saved_flags.texts_of(setting.value) if has_separator(text)
                ]
                is_named = any(mark in str(error) for mark in (f"--{setting.key}", *paths))
                if setting.source == REMEMBERED and is_named:
                    error.args = (f"{error}{_how_to_forget(setting.key)}",)
                    break
            raise

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Prints the epilog only for --help-all."""
        if shows_all(ctx):
            super().format_epilog(ctx, formatter)

    def _read_sources(self, given: Mapping[str, Any]) -> _Sources:
        if "config" in given:  # click rejects an empty name
            path = Path(given["config"]).expanduser() if given["config"] else None
            in_file = {} if path is None else read_config(path, self)
            return _Sources(given, path, in_file, _last_run(given, _data_dir(given, in_file)))
        data_dir = _data_dir(given, {})
        last_run = _last_run(given, data_dir)
        if "config" in last_run:
            path = Path(str(last_run["config"]))
            if not os.path.exists(path):
                raise UsageError(f"{path} does not exist{_how_to_forget('config')}")
            in_file = read_config(path, self)
            in_file.pop("data_dir", None)  # the remembered path was found in the current data dir
            return _Sources(given, path, in_file, last_run)
        path = data_dir / CONFIG_FILE
        if not os.path.exists(path):  # also false for a name that is too long
            return _Sources(given, None, {}, last_run)
        if "data_dir" in (in_file := read_config(path, self)):
            raise UsageError(f"{path}: data-dir can only be in a file that --config names")
        return _Sources(given, path, in_file, last_run)


def _data_dir(given: Mapping[str, Any], in_file: Mapping[str, Any]) -> Path:
    named = given.get("data_dir") or os.environ.get(_VARIABLES["data_dir"])
    return Path(named or in_file.get("data_dir") or default_data_dir()).expanduser()


def _last_run(given: Mapping[str, Any], data_dir: Path) -> saved_flags.Flags:
    forget = _several(given, "forget") + (["community"] if saved_flags.has_left(data_dir) else [])
    flags = {} if saved_flags.ALL in forget else saved_flags.read(data_dir)
    return {key: value for key, value in flags.items() if key not in forget}


def _several(given: Mapping[str, Any], name: str) -> list[str]:
    """The values of a repeatable flag on the command line."""
    return given[name] if isinstance(given.get(name), list) else []


def _how_to_forget(key: str) -> str:
    """Returns the hint to append to an error about a remembered flag."""
    return f" (--{key} is remembered from the last run: give another value, or --forget {key})"


def read_config(path: Path, command: click.Command) -> dict[str, Any]:
    """Returns the file's values by parameter name, in the form that click expects.

    Raises:
        UsageError: the file is unreadable, is not TOML, or has an unknown key or a wrong type.
    """
    data = read_whole(path, CONFIG_BYTES_MAX)
    if data is None:
        raise UsageError(f"{path} does not exist")
    try:
        found = tomllib.loads(decode_text(data))
    except MalformedError as error:
        raise UsageError(f"{path}: {error}") from None
    except (tomllib.TOMLDecodeError, RecursionError) as error:
        raise UsageError(
            f'{path} is not valid TOML: {error}; strings need quotes, as in memory = "4GiB"'
        ) from None
    options = _options(command)
    values = {}
    for key, value in found.items():
        if key not in options:
            near = difflib.get_close_matches(key, options, 1, 0.0)[0]
            raise UsageError(f"{path}: there is no {key!r}; the nearest key is {near!r}")
        values[str(options[key].name)] = _as_given(path, key, value, options[key])
    return values


def _as_given(path: Path, key: str, value: object, option: click.Option) -> object:
    """Converts a TOML value to its command-line form, so that both are parsed alike."""
    if isinstance(value, bool):
        if option.is_flag:
            return value
        if isinstance(option.flag_value, str) and value:
            return option.flag_value  # for a flag whose value is optional
    elif option.is_flag:
        raise UsageError(f"{path}: {key} is either true or false")
    elif option.multiple:
        several = value if isinstance(value, list) else [value]
        if all(_is_plain(item) for item in several):
            return [str(item) for item in several]
    elif _is_plain(value):
        return str(value)
    raise UsageError(f"{path}: {key} takes what --{key} takes, as a string or a number")


def _is_plain(value: object) -> bool:
    return isinstance(value, str | int | float) and not isinstance(value, bool)


@dataclass(frozen=True, slots=True)
class Setting:
    """The effective value of one flag.

    Attributes:
        source: flag, environment, the file's path, remembered or default.
        replaces: the last run's value, if the file overrides it; else None.
    """

    key: str
    value: object
    source: str
    replaces: object = None


def settings_of(context: click.Context) -> list[Setting]:
    """Returns the value of each flag of a `ConfigurableCommand`; --config only if it is set."""
    sources: _Sources = context.meta[_SOURCES]
    found = []
    if "config" in sources.given or "config" in sources.last_run:
        by = FLAG if "config" in sources.given else REMEMBERED
        found.append(Setting("config", str(sources.path), by))
    for key, option in _options(context.command).items():
        name = str(option.name)
        source = context.get_parameter_source(name)
        variable = os.environ.get(_VARIABLES.get(name, ""))
        if source is ParameterSource.COMMANDLINE:
            setting = Setting(key, sources.given[name], FLAG)
        elif source is ParameterSource.ENVIRONMENT or variable:
            setting = Setting(key, variable or context.params[name], ENVIRONMENT)
        elif source is ParameterSource.DEFAULT_MAP:
            value, before = (context.default_map or {})[name], sources.last_run.get(key)
            replaces = None if before == value else before
            by = str(sources.path) if name in sources.in_file else REMEMBERED
            setting = Setting(key, value, by, replaces)
        else:
            written = option.default  # in its readable form, such as 64GiB
            value = written if isinstance(written, str) else context.params[name]
            value = str(value) if isinstance(value, Path) else value
            setting = Setting(key, value, DEFAULT)
        found.append(setting)
    return found


def last_run_of(context: click.Context) -> saved_flags.Flags:
    """Returns the flags of the last run that are not forgotten, including overridden ones."""
    sources: _Sources = context.meta[_SOURCES]
    return sources.last_run


def chooses_community(context: click.Context) -> bool:
    """Whether the command line itself has a link, or forgets the last community."""
    from p2pnet.bootstrap.link import is_link

    given = context.meta[_SOURCES].given
    forgets = not {saved_flags.ALL, "community"}.isdisjoint(_several(given, "forget"))
    return forgets or "community" in given or any(map(is_link, _several(given, "bootstrap")))


def _options(command: click.Command) -> dict[str, click.Option]:
    """Returns the options that the file may set, by key."""
    options = (param for param in command.params if isinstance(param, click.Option))
    return {_key(param): param for param in options if param.expose_value and not param.hidden}


def _key(param: click.Parameter) -> str:
    return max(param.opts, key=len).removeprefix("--")
