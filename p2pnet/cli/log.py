"""A node's log on standard error: one line of text or JSON per event or problem."""

from __future__ import annotations

import json
import logging
from collections.abc import Callable
from datetime import UTC, datetime

import click

from p2pnet.base.text import printable
from p2pnet.cli.options import Debug, F, option
from p2pnet.cli.output import finite

LEVELS = ("debug", "info", "warning", "error")
TEXT_FORMAT, JSON_FORMAT = "text", "json"

_LOGGED_CHARS_MAX = 16 << 10
_HANDLER_NAME = "p2pnet log"
_FIELDS = "p2pnet_fields"  # the LogRecord attribute with an event's fields


def log_options(command: F) -> F:
    """Adds --log-level and --log-format."""
    command = option(
        "--log-format", advanced=True, type=click.Choice((TEXT_FORMAT, JSON_FORMAT)),
        help="Log to standard error, as text or as one JSON object per line.",
    )(command)  # fmt: skip
    return option(
        "--log-level", advanced=True, type=click.Choice(LEVELS),
        help="Log events and problems at this level and above. Default: info with --log-format, "
        "otherwise only problems.",
    )(command)  # fmt: skip


def begin_log(level: str | None, form: str | None) -> Callable[[str, str], None] | None:
    """Sets up logging; returns the callback for the node's events, see `run_node`."""
    if level is None and form is None:
        return None
    root, ours = logging.getLogger(), logging.getLogger("p2pnet")
    handler = logging.StreamHandler()
    handler.name = _HANDLER_NAME
    handler.setFormatter(JsonLines() if form == JSON_FORMAT else TextLines(dated))
    root.handlers[:] = [handler]
    ours.setLevel((level or ("debug" if Debug.on else "info")).upper())
    return log_event


def log_event(event: str, line: str) -> None:
    """Logs a node event, given as a line of JSON."""
    from p2pnet.inspection.event_messages import ROUTINE, TROUBLE, sentence
    from p2pnet.inspection.node_events import parse_event

    ours = logging.getLogger("p2pnet")
    rank = (event not in ROUTINE) + (event in TROUBLE)
    level = (logging.DEBUG, logging.INFO, logging.WARNING)[rank]
    if ours.isEnabledFor(level):
        fields = dict(parse_event(line, "here").fields)
        event_record = ours.makeRecord(event, level, "", 0, sentence(event, fields), (), None)
        setattr(event_record, _FIELDS, fields)
        ours.handle(event_record)


def print_error(text: str) -> None:
    """Prints a command's error message, through the log if one is set up."""
    if any(handler.name == _HANDLER_NAME for handler in logging.getLogger().handlers):
        logging.getLogger("p2pnet").error("%s", text)
    else:
        # Further lines are indented, so that a quoted peer cannot imitate a message.
        click.echo("\n  ".join(map(printable, f"p2pnet: {text}".splitlines())), err=True)


class TextLines(logging.Formatter):
    """Formats a record as one line. Text from peers cannot inject lines or terminal escapes.

    Args:
        template: builds the line from a record and its sanitized message.
    """

    def __init__(self, template: Callable[[logging.LogRecord, str], str]) -> None:
        super().__init__()
        self._template = template

    def format(self, record: logging.LogRecord) -> str:
        lines = [self._template(record, _text(record))]
        lines += ["    " + printable(line) for line in _traceback(self, record).splitlines()]
        return "\n".join(lines)


class JsonLines(logging.Formatter):
    """Formats a record as JSON: `time`, `level`, `name`, `text`, `fields`, optional `traceback`."""

    def format(self, record: logging.LogRecord) -> str:
        when = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        shown = {
            "time": when.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "name": record.name,
            "text": _text(record),
            "fields": finite(getattr(record, _FIELDS, {})),
        }
        if traceback := _traceback(self, record):
            shown["traceback"] = traceback
        return json.dumps(shown, allow_nan=False)


def plain(record: logging.LogRecord, text: str) -> str:
    """The line format for interactive commands."""
    return f"p2pnet: {text}"


def dated(record: logging.LogRecord, text: str) -> str:
    """The line format for logs, with time and level."""
    when = datetime.fromtimestamp(record.created).isoformat(" ", "milliseconds")
    return f"{when} {record.levelname.lower():7} {record.name}: {text}"


def _text(record: logging.LogRecord) -> str:
    return printable(record.getMessage()[:_LOGGED_CHARS_MAX])


def _traceback(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    return (
        formatter.formatException(record.exc_info)[-_LOGGED_CHARS_MAX:] if record.exc_info else ""
    )
