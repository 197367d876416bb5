"""What the orchestrators of communities and of open swarms have in common."""
