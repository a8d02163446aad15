"""The checkers with fresh seeds and at full size, until a time limit: ``nox -s soak``.

CI uses fixed seeds, so that it gives the same verdict twice. It therefore never tries a new
schedule. The soak test does, and prints the command that repeats each failure.
"""
