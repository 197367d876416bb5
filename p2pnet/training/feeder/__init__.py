"""The feeder, which sends batches to the hosts of a network and follows its orchestrator."""
