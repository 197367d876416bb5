"""The commands `dashboard`, `top` and `community page`."""
