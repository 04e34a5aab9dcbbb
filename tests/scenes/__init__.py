"""The same scenes without and with the mesh."""
