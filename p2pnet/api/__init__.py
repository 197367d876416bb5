"""The public classes, which users import from `p2pnet`.

They inherit their methods from `p2pnet.client` and from the installed features. So this is the only
package outside `p2pnet.features` that imports features, and it still works when they are deleted.
"""
