"""The programs' bytes and a master's allocations."""
