"""Decides who trains which samples in a round."""
