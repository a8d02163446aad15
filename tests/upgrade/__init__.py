"""A rolling upgrade from an earlier release, with real processes: ``nox -s upgrade``."""
