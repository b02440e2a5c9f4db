"""Tests of the containers that scripts/soak-parts/container-memory starts, and names with --endpoints."""
