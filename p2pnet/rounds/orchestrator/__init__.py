"""What the orchestrators of communities and of swarms have in common."""
