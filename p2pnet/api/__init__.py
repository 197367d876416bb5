"""The public classes, which users import from `p2pnet`.

`AsyncClient` and `AsyncNetwork` inherit their methods from one class for each subject.
"""
