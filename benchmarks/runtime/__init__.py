"""Training and inference against hivemind, torch, gRPC and TCP; see docs/design/performance.md."""
