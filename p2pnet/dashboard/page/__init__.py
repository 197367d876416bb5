"""A community's public page: a static file that is made from the dashboard's view model."""
