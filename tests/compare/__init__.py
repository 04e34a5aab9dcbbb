"""The same requests to Kubernetes and Skiff."""
