"""Training and inference against hivemind, torch, bare gRPC and TCP; see docs/performance.md."""
