"""A rolling upgrade from the previous release, with real processes: ``nox -s upgrade``."""
