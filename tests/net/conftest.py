"""The fixtures of this folder."""

from .resolver import names  # noqa: F401
