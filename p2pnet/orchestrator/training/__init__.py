"""The orchestrator's side of training: deciding steps, snapshots and commits."""
