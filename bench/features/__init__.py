"""``python -m bench features``: the CPU time of each feature, through each interface.

`work` has the features, `interfaces` their callers, `measure` times them, and `command` prints.
"""
