"""A control: the stock hivemind peers of these tests work with each other."""

from __future__ import annotations

import numpy as np
import pytest
from world import StockError, World


@pytest.mark.more
def test_a_stock_client_calls_a_stock_server(world: World) -> None:
    server = world.server(["lin.0", "lin.1"], hidden=16, lr=0.5)
    client = world.stock(server.addrs)
    client.until_found("lin.0", "lin.1")
    assert client.experts(["lin.0", "lin.7"]) == [server.peer_id, None]
    before = server.weights("lin.0")
    x = np.arange(64, dtype=np.float32).reshape(4, 16) / 64
    (y,) = client.forward("lin.0", x)
    np.testing.assert_allclose(y, x @ before["weight"].T + before["bias"], rtol=1e-5, atol=1e-6)
    g = np.ones_like(y)
    _, (given,) = client.backward("lin.0", [x], [g])
    np.testing.assert_allclose(given, g @ before["weight"], rtol=1e-5, atol=1e-6)
    after = server.weights("lin.0")
    np.testing.assert_allclose(after["bias"], before["bias"] - 0.5 * g.sum(0), rtol=1e-5)
    with pytest.raises(StockError, match="no expert"):
        client.forward("lin.7", x)
    assert client.ask("store", key="k", subkey="s", value={"a": 1}, for_s=60)["stored"]
    value, left_s = client.get("k")["s"]
    assert value == {"a": 1}
    assert 0 < left_s <= 60
    assert client.get("nobody") is None
