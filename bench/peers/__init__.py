"""The client and member processes of the systems other than paxoskv."""
