"""`p2pnet service-file`: prints a systemd unit, launchd job or Windows task that starts a node."""

from __future__ import annotations

import html
import os
import plistlib
import subprocess
import sys
from pathlib import Path

import click

from p2pnet.cli.node import supervisor
from p2pnet.cli.node.join import join
from p2pnet.cli.options import AnyPath, Command, data_dir_option
from p2pnet.node.timings import SERVICE_STOP_S
from p2pnet.platforms.permissions import current_user

SERVICE_NAME = "p2pnet"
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
# By default a task stops on battery and after three days. The node lowers its priority itself.
_TASK = """\
<Task version="1.2" xmlns="http://schemas.microsoft.com/windows/2004/02/mit/task">
  <Triggers><LogonTrigger><UserId>{user}</UserId></LogonTrigger></Triggers>
  <Principals>
    <Principal id="User"><UserId>{user}</UserId><LogonType>InteractiveToken</LogonType></Principal>
  </Principals>
  <Settings>
    <DisallowStartIfOnBatteries>false</DisallowStartIfOnBatteries>
    <StopIfGoingOnBatteries>false</StopIfGoingOnBatteries>
    <ExecutionTimeLimit>PT0S</ExecutionTimeLimit>
    <Priority>5</Priority>
    <RestartOnFailure><Interval>PT1M</Interval><Count>255</Count></RestartOnFailure>
  </Settings>
  <Actions Context="User">
    <Exec><Command>{program}</Command><Arguments>{arguments}</Arguments></Exec>
  </Actions>
</Task>
"""
_HOW = {
    "systemd": f"Save this as ~/.config/systemd/user/{SERVICE_NAME}.service, then run:\n"
    f"    systemctl --user daemon-reload && systemctl --user enable --now {SERVICE_NAME}\n"
    "To keep it running while you are not logged in:\n"
    "    loginctl enable-linger",
    "launchd": f"Save this as ~/Library/LaunchAgents/{SERVICE_NAME}.plist, then run:\n"
    f"    launchctl bootstrap gui/$UID ~/Library/LaunchAgents/{SERVICE_NAME}.plist\n"
    "If macOS asks whether Python may find devices on the local network, allow it.",
    "windows": f"Save this as {SERVICE_NAME}.xml, then run:\n"
    f"    schtasks /Create /TN {SERVICE_NAME} /XML {SERVICE_NAME}.xml\n"
    f"    schtasks /Run /TN {SERVICE_NAME}",
}


@click.command("service-file", cls=Command, example="service-file systemd")
@click.argument("kind", type=click.Choice(list(_HOW)))
@data_dir_option
@click.option(
    "--config", type=AnyPath(dir_okay=False, path_type=Path), metavar="FILE",
    help="The node's configuration. Default: config.toml in the data directory.",
)  # fmt: skip
def service_file(kind: str, data_dir: Path, config: Path | None) -> None:
    """Print a file that starts a node at boot or logon.

    It is for systemd, launchd, or Windows's Task Scheduler. Instructions for installing it go to
    standard error. Put the node's flags in its configuration file; see `p2pnet config show`.
    """
    flags = ["--data-dir", str(data_dir.absolute())]
    if config is not None:
        flags += ["--config", str(config.expanduser().absolute())]
    join.make_context("p2pnet join", list(flags))  # reports an invalid configuration now
    if kind == "windows":
        click.echo(_task(flags), nl=False)
    else:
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
        "Label": SERVICE_NAME,
        "ProgramArguments": command,
        "RunAtLoad": True,
        "KeepAlive": {"SuccessfulExit": False},
        "ExitTimeOut": SERVICE_STOP_S,
        # launchd throttles the CPU of other types. The node lowers its priority itself.
        "ProcessType": "Interactive",
        "LowPriorityIO": True,
    }
    return plistlib.dumps(job, sort_keys=False).decode()


def _task(flags: list[str]) -> str:
    """In ASCII, since Windows's shells save redirected output in different encodings."""
    program = html.escape(f'"{Path(sys.executable).with_name("pythonw.exe")}"')  # has no window
    arguments = html.escape(subprocess.list2cmdline(["-m", supervisor.__name__, *flags]))
    task = _TASK.format(user=current_user(), program=program, arguments=arguments)
    return task.encode("ascii", "xmlcharrefreplace").decode()
