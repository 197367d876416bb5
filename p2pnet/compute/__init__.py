"""The compute layer: layers, their weights, and the backends that compute them on a device.

It knows no RPC, log or term. `p2pnet.vnode` hosts what it computes.
"""
