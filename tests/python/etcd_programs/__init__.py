"""Unmodified programs that were written for etcd. Each test has its own cluster of three nodes."""
