"""The host side of VNodes: hosting, layers, training and inference."""
