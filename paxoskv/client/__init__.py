"""A client of a cluster: links to the acceptors, rounds over those links, and a version cache."""
