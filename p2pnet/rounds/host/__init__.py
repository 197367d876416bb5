"""What the hosts of communities and of open swarms have in common."""
