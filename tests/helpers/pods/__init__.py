"""Kubernetes without a real API server."""
