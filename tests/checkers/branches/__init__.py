"""Checks that the simulation and the model checker reach every branch that safety depends on.

A checker finds no bug in code that it never runs. :mod:`.__main__` runs both under coverage.py,
:mod:`.gaps` compares what they have missed with the reasons in :mod:`.expected`.
"""
