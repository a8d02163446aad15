"""Makes SQLite use a :class:`.BoundPath` as it is.

SQLite resolves symbolic links, so it turns ``/proc/self/fd/5/rows.sqlite`` back into an ordinary
path, at which another volume may be mounted. It later opens and deletes its log by that path.

Links are resolved by one method of SQLite's interface to the system, the VFS. A renamed copy of
the VFS would not do, because SQLite recognizes ``unix-excl`` by its name. So this module wraps the
method in place, to leave bound paths alone. The module ``sqlite3`` gives no access to a VFS, but
the structure ``sqlite3_vfs`` is part of SQLite's stable C interface, which ``ctypes`` can reach.
"""

from __future__ import annotations

import _sqlite3
import sqlite3
from functools import cache
from typing import Final

from .binding import DESCRIPTORS

VFS: Final = "unix-excl"
"""With this VFS, the index of the log is in memory, and not in a mapped file that a full disk could
turn into SIGBUS."""


@cache
def keep_bound_paths() -> bool:
    """Stop SQLite from resolving bound paths in this process. Return False if that is impossible.

    A Python may lack ``ctypes``, have SQLite linked in without its symbols, or be denied the
    executable memory that a callback needs.
    """
    try:
        _wrap_full_pathname()
    except (ImportError, AttributeError, OSError, MemoryError):
        return False
    return True


def _wrap_full_pathname() -> None:
    import ctypes
    from ctypes import c_char_p, c_int, c_void_p

    class Vfs(ctypes.Structure):
        _fields_ = (
            *((name, c_int) for name in ("iVersion", "szOsFile", "mxPathname")),
            *((name, c_void_p) for name in ("pNext", "zName", "pAppData")),
            *((name, c_void_p) for name in ("xOpen", "xDelete", "xAccess", "xFullPathname")),
        )

    find = ctypes.CDLL(getattr(_sqlite3, "__file__", None)).sqlite3_vfs_find
    find.restype = ctypes.POINTER(Vfs)
    vfs = find(VFS.encode()).contents
    method = ctypes.CFUNCTYPE(c_int, c_void_p, c_char_p, c_int, c_void_p)
    original = method(vfs.xFullPathname)

    def full_pathname(own: int, path: bytes, size: int, result: int) -> int:
        if path.startswith(DESCRIPTORS.encode()) and len(path) < size:
            ctypes.memmove(result, path + b"\0", len(path) + 1)
            return sqlite3.SQLITE_OK
        return int(original(own, path, size, result))

    wrapper = method(full_pathname)
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(wrapper))  # SQLite keeps a pointer to it for ever
    vfs.xFullPathname = ctypes.cast(wrapper, c_void_p)
