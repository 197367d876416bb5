"""The scenarios of `p2pnet sim --scenario`. Each module defines one `SCENARIO`."""

from __future__ import annotations

import pkgutil
from importlib import import_module

from p2pnet.sim.scenario import Scenario

SCENARIOS: dict[str, Scenario] = {
    module.SCENARIO.name: module.SCENARIO
    for module in (
        import_module(f"{__name__}.{info.name}") for info in pkgutil.iter_modules(__path__)
    )
}
