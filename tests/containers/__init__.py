"""The files in docs/deploy/, in Docker and against a Kubernetes API server: `nox -s containers`.

The short form, which CI runs, leaves out the tests with "long" in their names.
"""
