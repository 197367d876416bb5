"""Training on a host: pipeline-parallel steps (1F1B) and all-reduce between replicas."""
