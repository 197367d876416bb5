"""What governors do in the dashboard: the actions, and the routes that run them."""
