"""Tests that use Lograft through other programs. Run them with scripts/soak-parts/pytest."""
