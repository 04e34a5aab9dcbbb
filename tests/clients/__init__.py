"""The client libraries of other languages."""
