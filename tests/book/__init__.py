"""The book's text and lab exercises, and the course's reference solution in a lab."""
