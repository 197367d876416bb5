"""The benchmarked programs, each a process that is driven over a pipe."""
