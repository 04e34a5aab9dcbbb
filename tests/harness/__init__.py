"""The helpers that the Python suites and the benchmarks share. They need only Python's standard library."""
