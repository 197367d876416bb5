"""What clients do: submit, train, run and download networks. `p2pnet.api` makes it public."""
