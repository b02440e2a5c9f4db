"""Service discovery through programs that people already run."""
