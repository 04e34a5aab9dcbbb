"""The lessons' solutions and wrong answers."""
