"""Checks a node's resource limits, which are flags of `join` that the dashboard can change too."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import replace
from typing import Any

import click

from p2pnet.base.units import format_size, parse_hours, parse_rate, parse_size
from p2pnet.cli.node.config_file import DEFAULT, ENVIRONMENT, FLAG, REMEMBERED, Setting
from p2pnet.cli.options import FiniteFloat
from p2pnet.errors import UsageError
from p2pnet.node.node_config import LimitFlag, NodeConfig

MEMORY_BYTES_MIN = 64 << 10
RATE_MIN = 1e6 / 8  # bytes per second

# By flag: its field of `NodeConfig`, and its parser.
_LIMITS: dict[str, tuple[str, Callable[[str], Any]]] = {
    "memory": ("memory_bytes", parse_size),
    "cpus": ("cpus", FiniteFloat(0.1)),
    "disk": ("disk_bytes", parse_size),
    "bandwidth-up": ("up_bytes_per_s", parse_rate),
    "bandwidth-down": ("down_bytes_per_s", parse_rate),
    "monthly-traffic": ("monthly_traffic_bytes", parse_size),
    "hours": ("hours", parse_hours),
}


def check_limits(config: NodeConfig) -> None:
    """Raises UsageError for limits with which a node cannot work."""
    if config.memory_bytes and config.memory_bytes < MEMORY_BYTES_MIN:
        raise UsageError(
            f"no VNode fits into {format_size(config.memory_bytes)}: contribute more with "
            "--memory, such as 4GiB, or 0 to host nothing"
        )
    for direction, rate in (("up", config.up_bytes_per_s), ("down", config.down_bytes_per_s)):
        if rate < RATE_MIN:
            raise UsageError(
                f"--bandwidth-{direction}: a node needs at least 1Mbit; `p2pnet pause` stops it "
                "for a while"
            )


def limit_flags(settings: Iterable[Setting]) -> tuple[LimitFlag, ...]:
    """The limits among the settings of `join`."""

    def flag_of(setting: Setting) -> LimitFlag:
        if setting.source == DEFAULT:
            return LimitFlag(setting.key, "")
        if setting.source in (FLAG, REMEMBERED):
            return LimitFlag(setting.key, str(setting.value))
        where = "the environment" if setting.source == ENVIRONMENT else setting.source
        return LimitFlag(setting.key, str(setting.value), where)

    return tuple(flag_of(setting) for setting in settings if setting.key in _LIMITS)


def with_limits(config: NodeConfig, texts: Mapping[str, str]) -> NodeConfig:
    """Returns `config` with some limits, by flag; "" is the default. Raises UsageError."""
    flags, defaults = {flag.key: flag for flag in config.limit_flags}, NodeConfig(config.data_dir)
    for key, text in texts.items():
        if key not in flags:
            raise UsageError(f"there is no such limit: use {', '.join(flags)}")
        if text == flags[key].text:
            continue
        if where := flags[key].fixed_by:
            raise UsageError(f"--{key} is set in {where}: change it there, and restart the node")
        field, parse = _LIMITS[key]
        if parse is parse_size and re.fullmatch(r"[0-9.]*[1-9][0-9.]*", text):
            raise UsageError(f"--{key}: give a unit, as in {text}GB")
        try:
            value = parse(text) if text else getattr(defaults, field)
        except (UsageError, click.BadParameter) as error:
            raise UsageError(f"--{key}: {str(error).rstrip('.')}") from None
        flags[key], config = LimitFlag(key, text), replace(config, **{field: value})
    check_limits(config)
    return replace(config, limit_flags=tuple(flags.values()))
