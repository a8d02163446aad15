"""The benchmarks whose results no page publishes. `duel` and `figures` import nothing from here."""
