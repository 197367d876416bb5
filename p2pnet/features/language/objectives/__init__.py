"""Objectives other than next-token prediction: DPO, and GRPO with its rewards."""
