"""``python -m tests.release.large_model SEED``: explore one system at full size.

All of them would take many hours, so the seed draws one for each release.
"""

from __future__ import annotations

import sys
from random import Random

from tests.checkers.model.__main__ import main
from tests.checkers.model.configs import LARGE

if __name__ == "__main__":
    main(["--only", Random(int(sys.argv[1])).choice([*LARGE])])
