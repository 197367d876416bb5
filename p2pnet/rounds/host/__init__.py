"""What the hosts of communities and of swarms have in common."""
