"""The Helm chart on a real Kubernetes. scripts/soak-parts/helm-test runs these tests."""
