"""Loads all scenes, in the same order on the host and in the pods."""

import importlib

from .scene import CASES

__all__ = ["CASES"]

for module in ("lifecycle", "ports", "endings", "dialects", "programs", "outages"):
    importlib.import_module(f".scenes_{module}", __package__)
