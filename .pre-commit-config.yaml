# The hooks run the tools on the PATH, so that constraints.txt alone decides their versions.
# mypy and the tests take too long for a hook; nox runs them.
minimum_pre_commit_version: "4.4"
repos:
  - repo: local
    hooks:
      - id: conflict-markers
        name: no conflict markers
        language: pygrep
        entry: '^(<{7}|\|{7}|>{7})( |$)' # a line of = may also underline a heading
        types: [text]
      - id: ruff-check
        name: ruff check
        language: unsupported # this is pre-commit's name for a program that it does not install
        entry: ruff check --force-exclude
        types_or: [python, pyi]
        require_serial: true
      - id: ruff-format
        name: ruff format
        language: unsupported
        entry: ruff format --force-exclude
        types_or: [python, pyi, markdown]
        require_serial: true
      - id: lint-imports
        name: lint-imports
        language: unsupported
        entry: lint-imports --no-cache
        files: ^((paxoskv|bench)/.*\.py|pyproject\.toml)$
        pass_filenames: false
