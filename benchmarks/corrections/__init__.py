"""What releases learn from corrections, and what they forget: row R36 of docs/reliability.md."""
