"""What differs between Linux, macOS and Windows, with one module per concept.

No other package asks which system it runs on.
"""
