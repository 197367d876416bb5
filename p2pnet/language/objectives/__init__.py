"""Objectives other than next-token prediction: DPO, GRPO with its rewards, and rehearsal."""
