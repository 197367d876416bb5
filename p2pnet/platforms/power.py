"""Whether the machine runs on its battery, or on a metered connection."""

from __future__ import annotations

import time
from pathlib import Path

import psutil

from p2pnet.platforms import system
from p2pnet.platforms.processes import output_of

_SUPPLIES = Path("/sys/class/power_supply")
_BUSCTL_S = 2
_ASK_AGAIN_S = 60.0


def is_on_battery() -> bool:
    """Whether the machine has a battery, and is not plugged in."""
    if not (system.IS_LINUX and _SUPPLIES.is_dir()):
        try:
            battery = psutil.sensors_battery()
        except (AttributeError, OSError, RuntimeError, ValueError):  # none, or not readable
            return False
        return battery is not None and battery.power_plugged is False
    # Drivers choose arbitrary names. Supplies with the scope "Device" belong to peripherals.
    own = [supply for supply in _SUPPLIES.glob("*") if _read(supply / "scope") != "Device"]
    batteries = [supply for supply in own if _read(supply / "type") in ("Battery", "UPS")]
    plugged = any(
        _read(supply / "online") in ("1", "2") for supply in own if supply not in batteries
    )
    return not plugged and any(_read(battery / "status") == "Discharging" for battery in batteries)


def _read(file: Path) -> str:
    return system.read_kernel(file).strip()


class MeteredCheck:
    """Asks NetworkManager, on Linux, whether this machine's connection is metered."""

    _METERED = ("u 1", "u 3")  # "yes" and "guessed yes"
    _ASK = (
        *("busctl", "--system", "--auto-start=no", f"--timeout={_BUSCTL_S}", "get-property"),
        *("org.freedesktop.NetworkManager", "/org/freedesktop/NetworkManager"),
        *("org.freedesktop.NetworkManager", "Metered"),
    )

    def __init__(self) -> None:
        self._metered = False
        self._ask_at = 0.0

    def is_metered(self) -> bool:
        """Returns False if NetworkManager does not answer, and then skips the query for a while."""
        if not system.IS_LINUX or time.monotonic() < self._ask_at:
            return False
        if not (answer := output_of(self._ASK, 2 * _BUSCTL_S)):
            if self._metered:  # NetworkManager may just be restarting
                self._metered = False
                return True
            self._ask_at = time.monotonic() + _ASK_AGAIN_S
            return False
        self._metered = answer.strip() in self._METERED
        return self._metered
