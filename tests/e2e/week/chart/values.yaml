# Versions of the kind Database: v1 to v<newest> exist, v<oldest> to v<newest> are served.
oldest: 1
newest: 1
