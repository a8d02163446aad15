"""The version of paxoskv, which the build reads from here."""

__version__ = "0.17.0"
