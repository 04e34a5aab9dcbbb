"""Skiff on virtual machines."""
