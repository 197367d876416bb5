"""The scenarios of `p2pnet sim --scenario`: one module each, with a `SCENARIO`. Pure."""

from __future__ import annotations

import pkgutil
from importlib import import_module

from p2pnet.features.sim.scenario import Scenario

SCENARIOS: dict[str, Scenario] = {
    module.SCENARIO.name: module.SCENARIO
    for module in (import_module(f"{__name__}.{it.name}") for it in pkgutil.iter_modules(__path__))
}
