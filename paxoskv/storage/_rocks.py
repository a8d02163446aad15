"""The store of rows: RocksDB without a log of its own, and our errors in place of its own.

Rows are durable after a flush. What was written since the last one is in the journal, too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from sys import platform
from typing import Any, Protocol

from rocksdict import (
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompressionType,
    Env,
    Options,
    Rdict,
    WriteBatch,
    WriteOptions,
)

from ..errors import DirectoryError, StoreDamaged, StoreError
from ..limits import (
    BLOOM_BITS,
    MAX_CACHE_BYTES,
    MAX_INFO_LOG_BYTES,
    MAX_INFO_LOGS,
    MAX_MANIFEST_BYTES,
    MAX_OPEN_TABLES,
    MAX_WRITE_BUFFERS,
    MERGED_TABLES,
    TABLE_BYTES,
    TABLE_SYNC_BYTES,
    WRITE_BUFFER_BYTES,
)
from .files import is_there, sync_directory

Row = tuple[bytes, bytes]
"""The name and the content of a row."""


class Rows(Protocol):
    """A store of rows, in the order of their names.

    After a crash it is as it was after some :meth:`write`, no earlier than the last one before the
    last :meth:`flush` that succeeded.

    All methods raise :class:`StoreError` if the disk fails, and :class:`StoreDamaged` if the store
    is not what was written there. If the disk was full, :meth:`write` and :meth:`flush` succeed
    again some seconds after there is room. After any other failure of these two, they fail until
    the store is opened anew.
    """

    def get(self, names: Sequence[bytes]) -> list[bytes | None]:
        """Return the rows with these names, in order, None for each that does not exist."""

    def write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write rows, all or none of them. None deletes a row."""

    def flush(self) -> None:
        """Make all durable that was written before. It may run in another thread."""

    def rows(self, start: bytes, *, backwards: bool = False) -> Iterator[Row]:
        """Yield the rows as they are now, from the name ``start`` on, or back from it."""

    def size(self) -> int:
        """Return how many bytes there are on disk."""

    def close(self) -> None:
        """Close the store."""


class Database:
    """A RocksDB as a store of :class:`Rows`."""

    def __init__(self, path: Path, options: Options) -> None:
        self._path = path
        # Without its own options, the column family takes some of those that it had before.
        self._rocks = Rdict(str(path), options, {"default": options})
        without_log = WriteOptions()
        without_log.disable_wal = True  # type: ignore[method-assign, assignment]  # wrong stubs
        self._rocks.set_write_options(without_log)

    @classmethod
    def create(cls, path: Path, rows: Iterable[Row]) -> None:
        """Make a new store that has these rows, durably.

        Raises:
            StoreError: it cannot be made. The caller may remove what there is of it.
        """
        options = _options()
        options.create_if_missing(True)
        options.set_error_if_exists(True)
        with _told(path):
            database = cls(path, options)
            try:
                database.write(rows)
                database.flush()
            finally:
                database.close()
            sync_directory(path)
            sync_directory(path.parent)

    @classmethod
    def open(cls, path: Path) -> Database:
        """Open a store.

        Raises:
            DirectoryError: it is gone, or in use.
            StoreDamaged: what is on disk is not what was written there.
            StoreError: it cannot be opened at the moment.
        """
        with _told(path):
            if not is_there(path / "CURRENT"):
                raise DirectoryError(
                    f"{path} has no store any more, and its acceptor has forgotten its promises; "
                    "leave it stopped: the others go on without it"
                )
            return cls(path, _options())

    def get(self, names: Sequence[bytes]) -> list[bytes | None]:
        """Return the rows with these names, in order, None for each that does not exist."""
        with _told(self._path):
            return [*self._rocks.get([*names])]  # type: ignore[misc]  # a list for a list

    def write(self, rows: Iterable[tuple[bytes, bytes | None]]) -> None:
        """Write rows, all or none of them. None deletes a row.

        No other thread of Python runs meanwhile, so a few hundred rows at a time are best.
        """
        batch = WriteBatch(raw_mode=True)
        for name, data in rows:
            if data is None:
                del batch[name]
            else:
                batch[name] = data
        with _told(self._path):
            self._rocks.write(batch)

    def flush(self) -> None:
        """Make all durable that was written before. It may run in another thread."""
        with _told(self._path):
            # After a failure, each flush would keep RocksDB from going on by itself. So ask first.
            self._rocks.write(WriteBatch(raw_mode=True))
            self._rocks.flush()  # it waits until the tables and the list of tables are synced
            if platform == "darwin":
                sync_directory(self._path)

    def rows(self, start: bytes, *, backwards: bool = False) -> Iterator[Row]:
        """Yield the rows as they are now, from the name ``start`` on, or back from it."""
        found: Any = None
        try:
            with _told(self._path):
                found = self._rocks.iter()
                (found.seek_for_prev if backwards else found.seek)(start)
                while found.valid():
                    yield found.key(), found.value()
                    (found.prev if backwards else found.next)()
                found.status()
        finally:
            del found  # else a traceback may keep it, and it keeps RocksDB open

    def size(self) -> int:
        """Return how many bytes there are on disk."""
        with _told(self._path):
            return sum(map(_size, self._path.glob("*")))  # nothing, if it was moved away

    def close(self) -> None:
        """Close the store. What was written before is durable then, unless this fails."""
        with _told(self._path):
            self._rocks.close()


def _options() -> Options:
    """Return the options with which a store is opened."""
    options = Options(raw_mode=True)
    options.create_if_missing(False)
    # Merging tables can take most of a second, so it yields the processor to all else.
    env = Env()
    env.lower_thread_pool_cpu_priority()
    options.set_env(env)
    # A sync of the journal waits for whatever else the disk is doing, so that comes in small parts.
    options.set_target_file_size_base(TABLE_BYTES)
    options.set_bytes_per_sync(TABLE_SYNC_BYTES)
    # New tables are merged with a level of about their size, so no row is written very often.
    options.set_level_zero_file_num_compaction_trigger(MERGED_TABLES)
    options.set_max_bytes_for_level_base(MERGED_TABLES * TABLE_BYTES)
    options.set_paranoid_checks(True)
    options.set_write_buffer_size(WRITE_BUFFER_BYTES)
    # Most votes are for new keys, so most look-ups are for rows that do not exist.
    options.set_memtable_prefix_bloom_ratio(0.1)
    options.set_memtable_whole_key_filtering(True)
    options.set_max_write_buffer_number(MAX_WRITE_BUFFERS)
    options.set_max_open_files(MAX_OPEN_TABLES)
    # By default that limit is split into 64 shares, and some are full long before it is reached.
    options.set_table_cache_num_shard_bits(0)
    options.set_max_log_file_size(MAX_INFO_LOG_BYTES)
    options.set_keep_log_file_num(MAX_INFO_LOGS)
    options.set_max_manifest_file_size(MAX_MANIFEST_BYTES)
    options.set_compression_type(DBCompressionType.none())
    options.set_skip_stats_update_on_db_open(True)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    tables = BlockBasedOptions()
    tables.set_block_cache(Cache(MAX_CACHE_BYTES))
    tables.set_cache_index_and_filter_blocks(True)
    tables.set_bloom_filter(BLOOM_BITS, False)
    tables.set_pin_l0_filter_and_index_blocks_in_cache(True)
    # Indexes in parts, of which a look-up needs a few KiB in the cache. Filters stay whole: each
    # new key asks one of each level, and in parts that takes twice as long.
    tables.set_index_type(BlockBasedIndexType.two_level_index_search())
    options.set_block_based_table_factory(tables)
    return options


def _size(path: Path) -> int:
    try:
        return path.lstat().st_size
    except FileNotFoundError:  # RocksDB removes files in the background
        return 0


@contextmanager
def _told(path: Path) -> Iterator[None]:
    """Turn errors of RocksDB and of the system into ours, which name the path of the store.

    Those of RocksDB differ only in their texts.
    """
    try:
        yield
    except (StoreError, DirectoryError, AssertionError):
        raise
    except Exception as error:  # noqa: BLE001 - RocksDB's errors have no class of their own
        text = " ".join(str(error).split())
        if "lock hold by" in text or "While lock file" in text:
            raise DirectoryError(
                f"{path} is in use by another process; stop that one first"
            ) from None
        if text.startswith("Corruption"):
            raise StoreDamaged(f"{path} is damaged: {text}") from None
        raise StoreError(f"{path} cannot be used: {text}") from None
