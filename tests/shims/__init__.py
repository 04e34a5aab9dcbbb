"""Pods that share containerd's shims."""
