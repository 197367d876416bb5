"""Training in rounds over slow links, by DiLoCo (Douillard et al., 2023)."""
