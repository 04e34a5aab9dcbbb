"""Backups of busy volumes."""
