"""Internal definitions that ``errors`` needs. They cannot be in ``_base/``, which raises errors.

- :mod:`.proposal`: a proposal and its id
- :mod:`.advice`: advice that many errors give
"""
