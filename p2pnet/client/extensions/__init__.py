"""The interfaces through which the client's methods reach features (see `p2pnet.wiring`).

Their methods carry the signatures and docstrings that `AsyncClient` and `AsyncNetwork` expose.
"""
