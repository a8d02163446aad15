"""The tests of the server use the acceptor's fixtures."""

from tests.member.acceptor.conftest import acceptor, disk, small_journal

__all__ = ["acceptor", "disk", "small_journal"]
