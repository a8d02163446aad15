"""What makes a test repeat, and what varies it on purpose: seeds, a virtual clock, and lag."""
