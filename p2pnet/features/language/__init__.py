"""Language models as people publish them: their checkpoints, tokenizers and chat templates."""
