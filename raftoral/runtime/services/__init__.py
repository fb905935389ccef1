"""Earlier import paths of public types."""
