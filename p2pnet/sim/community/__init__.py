"""A simulated community among strangers: its members, their users, attackers and an observer.

Unlike in the other training scenarios, nodes compute with torch, on a tiny network.
"""
