"""Examples that members make by correcting replies: saving, contributing and reviewing them."""
