"""Runs the steps that ``.ci/release`` lists.

:mod:`.steps` defines a step, :mod:`.memory` keeps its outcome between runs, :mod:`.attempt` runs
one, :mod:`.run` runs all, and :mod:`.command` is the command line. :mod:`.previous` looks at the
previous release. They use only the standard library, because they start before any installation.
"""
