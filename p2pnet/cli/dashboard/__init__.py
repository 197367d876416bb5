"""The commands `dashboard` and `top`."""
