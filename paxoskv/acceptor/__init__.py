"""The acceptor server: it answers clients, and catches up on the writes that it has missed."""
