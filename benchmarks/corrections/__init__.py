"""What releases learn from corrections, and what they forget: R36 of docs/design/reliability.md."""
