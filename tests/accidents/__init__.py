"""A user's accidents and slips on three machines."""
