"""`p2pnet demo`, and the fault injection that it shares with the tests."""
