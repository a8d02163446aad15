"""Every limit of paxoskv, named once (rule R12).

A number that bounds a queue, a frame, a retry or a wait is defined here, unless it concerns only
its own module. Sizes are in bytes and times in seconds, unless the description says otherwise.
"""

from __future__ import annotations

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# --- What a user may store -------------------------------------------------------

MAX_KEY_BYTES: Final = 1 * KIB
"""The longest key, in UTF-8."""

MAX_VALUE_BYTES: Final = 1 * MIB
"""The largest value: a ``bytes`` or a ``str`` of this length still fits."""

LEASE_BYTES: Final = 25
"""The head of an encoded value that expires."""

MAX_ENCODED_VALUE_BYTES: Final = MAX_VALUE_BYTES + 5 + LEASE_BYTES
"""The largest encoded value: CBOR puts a head of at most five bytes before the value."""

MAX_TTL: Final = 1e9
"""The longest time after which a value expires: thirty years."""

MAX_VALUE_DEPTH: Final = 64
"""How deeply lists and dicts in a value may be nested."""

MAX_WEAK_KEYS: Final = 1024
"""The largest dict in a value whose keys may be other than str and bytes.

The hashes of such keys are no secret, so a stranger can choose keys that all collide. This many
then take a millisecond, which as many bytes of other data can take too.
"""

MAX_VERSION: Final = 2**53 - 1
"""The highest version. A float, and so a number in JSON, is exact up to here."""

# --- The algorithm ---------------------------------------------------------------

ID_BYTES: Final = 16
"""The length of the random ids of clusters, acceptors and proposers."""

MAX_BALLOT: Final = 2**63 - 1
"""The highest ballot number, and the highest serial of a proposal id."""

FIRST_ERA_BALLOTS: Final = 2**53
"""How many ballot numbers there are until the members of a cluster change for the first time."""

ERA_BALLOTS: Final = 2**40
"""How many further ballot numbers come with each change of the members."""

MAX_EPOCH: Final = 2 * ((MAX_BALLOT - FIRST_ERA_BALLOTS) // ERA_BALLOTS)
"""The highest epoch that has ballots: the members may change eight million times."""

MAX_BALLOT_BY_HAND: Final = (FIRST_ERA_BALLOTS - 1) // 2
"""The highest ballot number that may be prepared by hand, so that others can go on above it. Once
the members have changed, it is half of ``ERA_BALLOTS``."""

MAX_ACCEPTORS: Final = 15
"""The most acceptors in a cluster. Each write talks to all of them; five are plenty."""

DEFAULT_KEEP: Final = 16
"""How many of the newest chosen versions of a key an acceptor keeps, unless told otherwise."""

MAX_KEEP: Final = 4096
"""The most chosen versions of a key that an acceptor can be told to keep."""

MAX_PAGE_KEYS: Final = 256
"""The most keys that an acceptor looks at for one page of a scan."""

MAX_PAGE_BYTES: Final = 256 * KIB
"""A page of a scan ends with the entry that reaches this size."""

MAX_BACKOFF_ROUND_TRIPS: Final = 32.0
"""The longest pause of a proposer that lost a duel, in round trips."""

MAX_BACKOFF: Final = 1.0
"""The longest pause of an operation between two steps, however long a round trip takes."""

# --- The wire --------------------------------------------------------------------

MAX_FRAME_BYTES: Final = 4 * MIB
"""The longest frame that is read. A header that announces more closes the connection."""

MAX_GREETING_BYTES: Final = 64 * KIB
"""The longest greeting."""

MAX_REASON_LENGTH: Final = 400
"""The longest text, in characters, in which an acceptor says why it cannot serve."""

MAX_STORE_BYTES: Final = 2**62
"""The highest size on disk, and number of keys, that an acceptor may report: more than any has."""

MAX_ENVELOPE_DEPTH: Final = 8
"""How deeply the arrays of a frame may be nested."""

MAX_ENVELOPE_ITEMS: Final = 64 * KIB
"""The most CBOR items in one frame. A shorter frame cannot have more, so its items need not be
counted. A longer one is mostly values, in which they are quickly counted."""

MAX_FRAME_REQUESTS: Final = 512
"""The most requests in one frame."""

MAX_NUMBER: Final = 2**53 - 1
"""The highest number of a frame. Each client begins at 0, and none gets here in its life."""

FIRST_ONE_WAY: Final = 2**52
"""A frame with this number or a higher one is *one-way*: it needs no response."""

MAX_BATCH_BYTES: Final = 256 * KIB
"""About the size at which a frame is cut, unless one message alone is larger."""

RECEIVE_BYTES: Final = 64 * KIB
"""The most bytes that are read from a socket at a time."""

# --- A client --------------------------------------------------------------------

DEFAULT_TIMEOUT: Final = 5.0
"""How long a call may take, unless ``open_kv`` is told otherwise."""

MAX_ROUND_CALLS: Final = 128
"""The most calls in one round, which is one frame. More go in several rounds, so that acceptors and
the client work at the same time. With a lower limit, too few would share the cost of a round."""

MAX_OPEN_ROUNDS: Final = 8
"""The most rounds that wait for replies at a time. Further calls wait in order."""

MAX_PENDING_COMMITS: Final = 4096
"""The most commits that wait to be sent. Acceptors are not told of more, which is harmless (R8)."""

COMMIT_DELAY: Final = 0.01
"""How long a client waits for a round that can tell the acceptors what is chosen, before it sends a
frame for that alone."""

QUEUED_COMMIT_DELAY: Final = 0.25
"""The same while the client waits for its next turn to write the key, once the key's coordinator
has acknowledged the commit. Watchers and the next writer learn of it from there."""

COMMIT_TIMEOUT: Final = 0.25
"""How long a client that closes waits until the acceptors know what is chosen."""

CONTENTION_MEMORY: Final = 1.0
"""For this long after meeting another writer of a key, a client waits for turns to write it."""

MAX_CONTENDED_KEYS: Final = 1024
"""The most keys for which a client remembers that it met another writer, and the most for which it
remembers that it has the turn."""

TURN_TIMEOUT: Final = 0.5
"""How long a client waits for its turn to write a key before it writes without one."""

MAX_VERSION_CACHE_BYTES: Final = 16 * MIB
"""The most memory for the latest versions that a client has seen and remembers."""

LATE: Final = 0.003
"""How much later than a quorum an acceptor may answer before calls go on without it, and count on
it no more to vote at ballot 0. ``LATE_ROUND_TRIPS`` are added. So writers wait once when an
acceptor is stopped. But each vote that is later than this costs a write two more round trips."""

LATE_ROUND_TRIPS: Final = 2.0
"""How many round trips more than ``LATE`` an acceptor may be late."""

MAX_UNANSWERED_FRAMES: Final = 64
"""If an acceptor owes answers to so many frames, its link is *behind*, and nothing more is sent."""

MAX_UNANSWERED_BYTES: Final = 4 * MIB
"""If an acceptor owes answers to so many bytes of requests, its link is *behind*, and nothing more
is sent."""

WATCH_POLL_INTERVAL: Final = 10.0
"""How often a client that watches a key looks for itself whether a quorum knows anything newer. It
does so three times in its timeout if that is more often."""

CONNECT_TIMEOUT: Final = 2.0
"""How long the look-up of an acceptor's name may take, how long it may then take to accept a
connection, and how long to greet."""

SILENCE_TIMEOUT: Final = 3.0
"""How long an acceptor that owes an answer may be silent before its link is reopened."""

PROGRESS_INTERVAL: Final = 0.5
"""How often an acceptor shows a client that a large frame is still arriving, or being stored."""
assert 2 * PROGRESS_INTERVAL < SILENCE_TIMEOUT

SLOWEST_LINK: Final = 64 * KIB
"""A speed in bytes per second. If frames are sent for the second time, the time that they take at
this speed is added to ``SILENCE_TIMEOUT``: older acceptors do not report their progress."""

MAX_LINK_ADDRESSES: Final = 8
"""At how many addresses a client looks for one acceptor, which may have moved several times."""

RECONNECT_FIRST: Final = 0.02
"""The first pause before a link is opened again; it doubles with each failure."""

RECONNECT_URGENT: Final = 0.04
"""The longest pause before a link is opened again while a watch waits, and no member is reached."""

RECONNECT_MAX: Final = 1.0
"""The longest pause before a link is opened again."""

# --- An acceptor -----------------------------------------------------------------

MAX_UNCOMMITTED_BYTES: Final = 32 * MIB
"""About the most memory for requests that an acceptor remembers, without their values, until it is
told which of them are chosen."""

MAX_CONNECTIONS: Final = 4096
"""The most connections that an acceptor serves at a time, if it may open so many files. For one
more, it closes the one that has been idle for the longest, if that was ``MIN_IDLE_TIME``."""

MIN_IDLE_TIME: Final = 0.2
"""How long a connection may be idle before it must make room for another one. So clients that are
busy do not push each other out."""

MAX_HELD_BYTES: Final = 256 * MIB
"""The most memory for requests and replies under way on all connections of an acceptor together. If
they take more, a connection that has held much for long is closed."""

GREETING_TIMEOUT: Final = 10.0
"""How long a client may take to greet."""

FAREWELL_TIMEOUT: Final = 1.0
"""How long an acceptor that cannot serve tries to tell a client why before it disconnects."""

MIN_CONNECTIONS: Final = 16
"""The fewest connections that an acceptor serves at a time, however few files it may open."""

COMPLAINT_INTERVAL: Final = 1.0
"""The shortest time between two log lines about what clients do wrong. The next line says how many
were left out."""

MAX_SEARCHES: Final = 8
"""How many requests that search the store one connection has answered before others go on."""

STALLED_FRAME_TIMEOUT: Final = 30.0
"""How long a client may take to send the next ``PROGRESS_BYTES`` of a frame, or to read as many."""

PROGRESS_BYTES: Final = 64 * KIB
"""How much must move within ``STALLED_FRAME_TIMEOUT``. A byte now and then is no progress."""

QUICK_FLUSH: Final = 0.005
"""A flush that is expected to take less than this runs without a thread: it holds up others no
longer than a full frame does."""

MAX_GROUP_COMMIT_BYTES: Final = 2 * MIB
"""If the frames for the next record of the journal take more, no other is answered before it is
written."""

MAX_DIRTY_KEYS: Final = 64 * KIB
"""After so many requests that may have changed something, the files of the journal turn, even if
they have room. Each may be for a new key, which takes most of a KiB of memory until it is saved,
and some time to be read again at a start."""

CHECKPOINT_STEP_VERSIONS: Final = 128
"""How many versions an acceptor saves to its store at a time, before it serves others."""

MAX_OBJECTS: Final = 3_000_000
"""With more objects in its process, an acceptor looks for garbage among all of them. Its keys take
fewer. If it needs more than half of these, it waits for twice as many as it needs."""

HINT_FLUSH_INTERVAL: Final = 0.5
"""How often commits that nobody waits for go to disk, if no other flush takes them along."""

REPAIR_INTERVAL: Final = 0.5
"""The pause before an acceptor whose disk failed reads its store again."""

MAX_MISSED_KEYS: Final = 1024
"""The most keys for which an acceptor notes that it missed a commit. If there are more, it finds
them in the change logs."""

SETTLE_INTERVAL: Final = 1.0
"""An acceptor looks at least so often for versions on which it has voted, and of which nobody has
told what is chosen. It waits for two looks before it settles them itself."""

MAX_TRACKED_VOTES: Final = 64 * KIB
"""The most frames with votes, and votes, that an acceptor notes between two such looks."""

EXPIRY_INTERVAL: Final = 0.2
"""An acceptor looks at least so often for values that have expired."""

EXPIRY_BATCH: Final = 512
"""How many of the oldest expired values an acceptor deletes before it looks again. If there are
more, it adds as many of the newest, and as many that somebody watches."""

MAX_EXPIRING: Final = 256 * KIB
"""The most timers of values that an acceptor has in memory. If more values expire, it keeps the
timers of the latest ones on disk, and scans these again and again. They expire late by up to two
such scans."""

EXPIRY_SCAN_REST: Final = 3.0
"""Between two such scans, it rests so many times as long as one takes."""

MAX_BACKGROUND_BACKOFF: Final = 2.0
"""The longest backoff before an acceptor retries expiry, settling or catch-up after a failure."""

WARNING_INTERVAL: Final = 60.0
"""How often an acceptor repeats the warning about such a failure while it lasts."""

PEER_CHECK_INTERVAL: Final = 1.0
"""How often an acceptor checks which members it reaches, to log what has changed."""

TURN_TIME: Final = 0.05
"""How long one client may keep the turn to write a key while others wait in line for it."""

TURN_SLICE: Final = 0.0025
"""For this long after its turn began, a client may begin to write further versions of the key."""
assert TURN_SLICE < TURN_TIME / 2

MAX_QUEUED_WRITERS: Final = 256
"""The most clients that wait for the turn to write one key. For more it makes no sense to wait."""

MAX_TURNS_AWAITED: Final = MAX_UNANSWERED_FRAMES // 2
"""The most turns that a client waits for on one connection at a time. An acceptor that is asked for
more answers at once. So turns alone never put a link *behind*. It would stay so: nothing else would
be sent on it, and an acceptor that owes nothing but turns is never given up."""

MAX_WRITER_QUEUES: Final = 1024
"""The most keys for which clients can wait for their turn at one acceptor."""

MAX_FEED_KEYS: Final = 16 * KIB
"""The most changed keys that an acceptor remembers for those who follow them. Who is further behind
must read all keys again."""

FEED_TIME: Final = 60.0
"""How long an acceptor goes on to note which keys change after nobody has followed them."""

MAX_WATCHES: Final = 64 * KIB
"""The most watches at one acceptor. For more, clients only look now and then."""

# --- The store on disk -------------------------------------------------------------

JOURNAL_FILE_BYTES: Final = 32 * MIB
"""The size of each of the two files of a journal."""

MAX_RECORD_BYTES: Final = 8 * MIB
"""The largest record of a journal. A file is full when another one might not fit."""
assert MAX_RECORD_BYTES <= JOURNAL_FILE_BYTES // 4
assert MAX_GROUP_COMMIT_BYTES + MAX_FRAME_BYTES + MIB < MAX_RECORD_BYTES

MIN_JOURNAL_FILL: Final = 0.6
"""The journal rotates at a random share of its capacity, or of ``MAX_DIRTY_KEYS``, from this to
1. All acceptors get the same requests, and would otherwise save at the same moment."""

MAX_CACHE_BYTES: Final = 64 * MIB
"""The size of RocksDB's cache of its tables, with their indexes and filters. The filters of 40
million rows fit. With more, new keys get much slower."""

MAX_HOT_BYTES: Final = 32 * MIB
"""About how much memory an acceptor uses for the keys that were used lately, before it forgets
those that were used before them. So there may be twice as much."""

WRITE_BUFFER_BYTES: Final = 32 * MIB
"""How much RocksDB collects in memory before it writes a table without being asked to."""

MAX_WRITE_BUFFERS: Final = 4
"""How many write buffers RocksDB may have before a write must wait."""

TABLE_BYTES: Final = 8 * MIB
"""The size of the tables that RocksDB makes when it merges others. The disk is busy while one is
synced or deleted: with 64 MiB, writes wait for a tenth of a second."""

COMPACTION_TRIGGER: Final = 8
"""How many new tables RocksDB collects before it merges them with the older ones."""

TABLE_SYNC_BYTES: Final = 1 * MIB
"""After so many bytes of a table, RocksDB lets the disk begin to write them."""

MAX_OPEN_TABLES: Final = 256
"""The most files that RocksDB has open at a time. Beyond 2 GiB, it opens some again and again."""

MAX_INFO_LOG_BYTES: Final = 1 * MIB
"""The longest info log of RocksDB, a file in which it tells what it does."""

MAX_INFO_LOGS: Final = 4
"""How many info logs of RocksDB are kept."""

MAX_MANIFEST_BYTES: Final = 4 * MIB
"""The size at which RocksDB begins a new ``MANIFEST``, the list of its tables."""

BLOOM_BITS: Final = 12
"""Bits per record in the Bloom filter of a table, which overlooks 1 of 250 missing records."""

# --- Catching up -----------------------------------------------------------------

CATCH_UP_SPEED: Final = 8 * MIB
"""How fast an acceptor that catches up reads from the others, in bytes per second."""

CATCH_UP_BATCH: Final = 64
"""The most versions that an acceptor learns at a time when it catches up, so that it serves others
in between. It learns fewer if they reach ``MAX_BATCH_BYTES``."""

CATCH_UP_BYTES: Final = 8 * MIB
"""About how much an acceptor that catches up reads of one key, from the newest version down."""

CATCH_UP_KEYS: Final = 8
"""Of how many keys an acceptor that catches up reads at a time what it missed."""

CATCH_UP_CHECK_INTERVAL: Final = 1.0
"""How often an acceptor checks whether it has missed something."""

MIN_CATCH_UP_INTERVAL: Final = 10.0
"""The shortest time between two passes of catch-up that an acceptor begins because it seems to
have missed something. If all acceptors are merely slow, or a client sends commits for what nobody
has voted for, it would otherwise begin again and again."""

ABSENCE_THRESHOLD: Final = 3.0
"""An acceptor was away if it was stopped, or got no answer from others, for longer than this."""

CATCH_UP_INTERVAL: Final = 600.0
"""How often an acceptor scans all keys without a reason, while no quorum keeps change logs."""

CATCH_UP_REST: Final = 20
"""Such a scan reads this many times slower. And while clients are active, any comparison of all
keys rests this many times as long as it has worked, for each member: all may do it at once."""

# --- Changing the members ----------------------------------------------------------

LINGER: Final = 10.0
"""How long a client keeps its link to a member that was removed, for the answers on their way."""

MAX_VOTE_LOG: Final = 256 * KIB
"""The most votes whose keys an acceptor remembers while its keys are copied to new members."""

MAX_VOTE_LOG_PAGE: Final = 2 * KIB
"""The most keys of these that it tells at a time."""
assert MAX_VOTE_LOG_PAGE * MAX_KEY_BYTES < MAX_FRAME_BYTES

MAX_WRITTEN_KEYS: Final = 512 * KIB
"""If so many keys are written while all are copied to new members, the change begins at once."""

COPY_REST: Final = 2.0
"""While clients write, who copies keys to new members rests so many times as long as it works."""

MAX_COPY_TIMEOUT: Final = 60.0
"""The longest that an acceptor may take to answer whoever copies keys, whatever the timeout."""
