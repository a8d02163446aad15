"""Data that releases have stored, and that every later release must open. It never changes."""
