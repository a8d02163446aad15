"""Programs that run on Windows."""
