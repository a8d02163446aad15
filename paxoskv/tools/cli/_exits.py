"""The exit codes of the ``paxoskv`` command. As in click, 0 is success and 2 a usage error."""

from typing import Final

EXIT_NOT_FOUND: Final = 1
EXIT_TAKEN: Final = 3
EXIT_UNAVAILABLE: Final = 4
EXIT_COMPACTED: Final = 5
EXIT_ERROR: Final = 6
EXIT_BUG: Final = 70
EXIT_INTERRUPTED: Final = 130
EXIT_PIPE_CLOSED: Final = 141
