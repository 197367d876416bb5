"""Options that several commands for language models share."""

import click

local_option = click.option(
    "--local", is_flag=True, envvar="P2PNET_LOCAL", show_envvar=True,
    help="Never let a prompt leave this machine: fail if its node cannot run the model.",
)  # fmt: skip
