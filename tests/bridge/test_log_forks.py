"""A child can log and make calls, whatever the log threads of its parent did at the fork."""

from __future__ import annotations

from textwrap import dedent

import pytest

from paxoskv.sync import LocalCluster

from .scripts import run

pytestmark = pytest.mark.processes

PRELUDE = """
import contextlib, logging, select, trio
from paxoskv import sync
from paxoskv._base import log_forks, logs

log = logs.BackgroundLogger("test")
# A test hangs if it depends on a timeout that it has not lowered.
log_forks.STUCK_HANDLER_TIMEOUT = log_forks.MAX_LOG_PAUSE = 600

def in_log_thread(*messages):
    thread = threading.Thread(target=lambda: [log.warning(each) for each in messages])
    thread.start()
    thread.join()

def handles(function):
    handler = logging.Handler()
    handler.handle = lambda record: function(record.getMessage())
    logging.root.addHandler(handler)
"""


def output_of(script: str, *addresses: str) -> list[str]:
    return run(PRELUDE + dedent(script), [*addresses]).splitlines()


def test_a_fork_waits_for_the_current_record_of_each_thread_but_not_for_the_backlog() -> None:
    script = """
        locks, handled = {name: threading.Lock() for name in "abc"}, []

        @handles
        def slowly(name):
            with locks[name]:
                time.sleep(0.1)
            handled.append(name)

        for name, lock in locks.items():
            in_log_thread(*name * 1000)
            until(lock.locked)
        join(fork(lambda: print([name for name, lock in locks.items() if lock.locked()])))
        handled.clear()
        until(lambda: {*handled} == {*locks})
    """
    assert output_of(script) == ["[]"]


@pytest.mark.parametrize(
    "setup",
    [
        "logging.basicConfig(stream=stream, format='%(message)s')",
        "log.logger.addFilter(lambda record, to=logging.StreamHandler(stream): to.emit(record))",
        "sys.stderr = stream",
        "sys.stdout = stream; handles(lambda message: print(message, flush=True))",
    ],
    ids=["handler", "unattached handler", "stderr", "print"],
)
def test_a_child_can_write_to_a_stream_in_which_a_log_thread_was_stuck(setup: str) -> None:
    script = f"""
        log_forks.STUCK_HANDLER_TIMEOUT = 0.1
        reader, writer = os.pipe()
        stream, size = open(writer, "w", buffering=1 << 22), 1 << 21
        {setup}
        in_log_thread("." * size)
        select.select([reader], [], [])  # the write has begun, and does not fit into the pipe
        child = fork(lambda: log.warning("!"))
        with open(reader) as pipe:
            written = pipe.readline() + pipe.readline()
        assert (written.count("."), written.count("!")) == (size, 1)
        join(child)
        stream.flush()
    """
    assert output_of(script) == []


def test_forks_go_on_while_a_handler_waits_for_the_forking_thread() -> None:
    script = """
        log_forks.STUCK_HANDLER_TIMEOUT = 0.5
        handler, began = logging.StreamHandler(), threading.Event()
        handler.addFilter(lambda record: began.set() or True)
        logging.root.addHandler(handler)
        handler.acquire()
        in_log_thread("parent")
        began.wait()
        join(fork(lambda: log.warning("first")))
        log_forks.STUCK_HANDLER_TIMEOUT = 600  # no later fork waits for that record again
        join(fork(lambda: log.warning("second")))
        handler.release()
        until(lambda: threading.active_count() == 1)
    """
    assert output_of(script) == ["first", "second", "parent"]


def test_clients_work_while_a_fork_waits_for_a_handler(paxoskv_cluster: LocalCluster) -> None:
    script = """
        from paxoskv._bridge import portal

        portal.FORK_TIMEOUT = 600
        kv, began, forking = sync.connect(timeout=30), threading.Event(), threading.Event()
        kv.get("log")
        os.register_at_fork(before=forking.set)

        @handles
        def store(message):
            began.set()
            forking.wait()
            kv.put("log", message)

        in_log_thread("stored")
        began.wait()
        join(fork(lambda: print(kv.get("log").val)))
    """
    assert output_of(script, *paxoskv_cluster.addresses) == ["stored"]


def test_a_child_of_a_handler_may_use_the_client_that_logged(paxoskv_cluster: LocalCluster) -> None:
    """The client's new thread usually gets the id of the one whose record is being handled."""
    script = """
        kv, done = sync.connect(timeout=30), threading.Event()

        @handles
        def in_a_child(message):
            with contextlib.suppress(AssertionError):  # the child has printed its error
                join(fork(lambda: print(kv.add("count"), kv.add("count"))))
            done.set()

        kv._portal.soon(log.warning, "from the client's thread")
        done.wait()
    """
    assert output_of(script, *paxoskv_cluster.addresses) == ["1 2"]


def test_stuck_clients_do_not_end_the_pause_of_another(nobody: str) -> None:
    script = """
        clients = [sync.connect() for _ in range(4)]
        *stuck, busy = portals = [each._portal for each in clients]
        step, forked = threading.Lock(), threading.Event()

        async def work():
            while True:
                with step:
                    time.sleep(0.01)
                await trio.sleep(0)

        for portal in portals:
            portal.opened()
        for portal in stuck:
            portal.soon(forked.wait)
        busy.soon(busy.nursery.start_soon, work)
        until(step.locked)
        join(fork(lambda: print(step.locked())))
        forked.set()
    """
    assert output_of(script, nobody) == ["False"]
