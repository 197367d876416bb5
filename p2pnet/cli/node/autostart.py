"""`p2pnet service-file`: prints a systemd unit or launchd job that starts a node at boot."""

from __future__ import annotations

import os
import plistlib
import sys
from pathlib import Path

import click

from p2pnet.cli.node.join import join
from p2pnet.cli.options import AnyPath, data_dir_option
from p2pnet.node.timings import SERVICE_STOP_S

NAME = "p2pnet"
_UNIT = """\
[Unit]
Description=p2pnet node

[Service]
ExecStart={command}
Restart=on-failure
RestartSec=10
TimeoutStopSec={stop_s}

[Install]
WantedBy=default.target
"""
_HOW = {
    "systemd": f"Save this as ~/.config/systemd/user/{NAME}.service, then run:\n"
    f"    systemctl --user daemon-reload && systemctl --user enable --now {NAME}\n"
    "    loginctl enable-linger    # also while you are not logged in",
    "launchd": f"Save this as ~/Library/LaunchAgents/{NAME}.plist, then run:\n"
    f"    launchctl bootstrap gui/$UID ~/Library/LaunchAgents/{NAME}.plist",
}


@click.command("service-file")
@click.argument("kind", type=click.Choice(list(_HOW)))
@data_dir_option
@click.option(
    "--config", type=AnyPath(dir_okay=False, path_type=Path), metavar="FILE",
    help="The node's configuration. Default: config.toml in the data directory.",
)  # fmt: skip
def service_file(kind: str, data_dir: Path, config: Path | None) -> None:
    """Print a systemd or launchd file that starts a node at boot.

    Instructions for installing it go to standard error. Put the node's flags in its configuration
    file; see `p2pnet config show`.
    """
    flags = ["--data-dir", str(data_dir.expanduser().absolute())]
    if config is not None:
        flags += ["--config", str(config.expanduser().absolute())]
    join.make_context("p2pnet join", list(flags))  # reports an invalid configuration now
    command = [*_program(), "join", *flags]
    click.echo(_unit(command) if kind == "systemd" else _plist(command), nl=False)
    click.echo(_HOW[kind], err=True)


def _program() -> list[str]:
    script = Path(sys.executable).with_name("p2pnet")
    return [str(script)] if os.access(script, os.X_OK) else [sys.executable, "-m", "p2pnet"]


def _unit(command: list[str]) -> str:
    return _UNIT.format(command=" ".join(map(_quoted, command)), stop_s=SERVICE_STOP_S)


def _quoted(word: str) -> str:
    """Quotes a command's argument for systemd (systemd.service(5), "Command lines")."""
    for special, escaped in (("\\", "\\\\"), ('"', '\\"'), ("%", "%%"), ("$", "$$")):
        word = word.replace(special, escaped)
    return f'"{word}"' if not word.isprintable() or set(word) & set(" \\\"';") else word


def _plist(command: list[str]) -> str:
    job = {
        "Label": NAME,
        "ProgramArguments": command,
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ExitTimeOut": SERVICE_STOP_S,
        "LowPriorityIO": True,
    }
    return plistlib.dumps(job, sort_keys=False).decode()
