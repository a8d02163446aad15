"""A proof that a version never gets two values, and a check of the real code against its spec.

``docs/proof.md`` says what that proves, and what it does not. Read the modules in this order:

- :mod:`.spec`: the protocol, in three stages; :mod:`.logic` has the notation
- :mod:`.prover`: the proof by induction, with Z3
- :mod:`.machine`: runs the same formulas on finite sets, without Z3
- :mod:`.stories`: runs that take every action, and runs that choose two values if a rule is broken
- :mod:`.record`, :mod:`.replay`: record a run of the real code, and take its steps in the spec

``python -m tests.checkers.proof`` runs all of it.
"""
