"""Cancellation, event loops, and the syntax that only `AsyncClient` has."""

import asyncio
import gc
import os
import sys

import pytest
from support import LONG_TTL, SHORT_TTL, TIMEOUT, cli, eventually, in_thread

import lograft


@pytest.fixture
def client(other, caplog):
    client = lograft.AsyncClient(timeout=TIMEOUT)
    yield client
    asyncio.run(client.close())
    assert [record for record in caplog.get_records("call") if record.name == "asyncio"] == []


async def cancel(task):
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def test_concurrent_calls_get_their_own_results(client):
    async def round_trip(number):
        await client.set_json(f"k{number}", number)
        return (await client.get(f"k{number}")).json()

    assert await asyncio.gather(*map(round_trip, range(200))) == list(range(200))


async def test_update_awaits_its_function(client):
    async def count(old):
        return str(await client.count())

    await client.update("k", count)
    assert (await client.get("k")).text == "0"


async def test_async_for_opens_a_mirror(client):
    async for snapshot in client.mirror("k"):
        if snapshot:
            break
        await client.set("k", "v")
    assert snapshot["k"].text == "v"


def test_a_client_serves_several_loops_at_once(client):
    async def work():
        return [await client.set("k", "") for _ in range(10)]

    loops = [in_thread(asyncio.run, work()) for _ in range(4)]
    assert len({revision for loop in loops for revision in loop.result()}) == 40


def test_successive_loops_leak_no_file_descriptors(client):
    async def work():
        async with client.lock("job"):
            pass

    def descriptors_after(loops):
        for _ in range(loops):
            asyncio.run(work())
        gc.collect()
        return len(os.listdir("/dev/fd"))

    before = descriptors_after(1)
    assert descriptors_after(20) < before + 10


async def test_a_waiter_that_is_cancelled_at_any_step_leaves_no_key(client, other):
    async with client.lock("job", ttl=LONG_TTL):
        for step in range(30):
            waiter = asyncio.create_task(client.lock("job", ttl=LONG_TTL))
            await asyncio.sleep(step / 2000)
            await cancel(waiter)
    other.lock("job", timeout=TIMEOUT).release()
    eventually(lambda: other.count() == 0)


async def test_a_lock_that_a_cancelled_waiter_has_won_is_released(client, other):
    waiter = asyncio.create_task(client.lock("job", ttl=LONG_TTL))
    await asyncio.sleep(0)
    # These calls block the loop, so the task cannot receive its lock.
    eventually(lambda: other.leader("job"))
    assert other.try_lock("job") is None
    await cancel(waiter)
    eventually(lambda: other.count() == 0)


async def test_closing_releases_a_lock_that_its_waiter_has_not_received_yet(client, other):
    waiter = asyncio.create_task(client.lock("job", ttl=LONG_TTL))
    await asyncio.sleep(0)
    eventually(lambda: other.leader("job"))
    assert other.try_lock("job") is None
    await client.close()
    with pytest.raises(lograft.InvalidArgumentError, match="closed"):
        await waiter
    eventually(lambda: other.count() == 0)


@pytest.mark.parametrize("method", ["watch", "mirror"])
async def test_a_cancelled_read_loses_nothing(client, other, method):
    async with getattr(client, method)("k") as feed:
        if method == "mirror":
            await feed.next()
        for _ in range(10):
            reader = asyncio.create_task(feed.next())
            await asyncio.sleep(0)
            revision = other.set("k", "")
            other.get("k")
            await cancel(reader)
            assert (await feed.next(timeout=TIMEOUT)).revision == revision


async def test_a_holder_that_is_cancelled_repeatedly_still_releases_its_lock(client, other):
    async def hold():
        async with client.lock("job", ttl=LONG_TTL):
            entered.set()
            await asyncio.Event().wait()

    entered = asyncio.Event()
    holder = asyncio.create_task(hold())
    await entered.wait()
    while holder.cancel():
        await asyncio.sleep(0)
    assert holder.cancelled()
    eventually(lambda: other.count() == 0)


async def test_a_lost_lock_cancels_its_block_but_not_the_task(client, other):
    with pytest.raises(lograft.LockLostError, match="outer"):
        async with client.lock("outer") as outer, client.lock("inner"):
            other.delete(outer.key)
            await asyncio.Event().wait()
    assert await client.count() == 0
    if sys.version_info >= (3, 11):
        assert asyncio.current_task().cancelling() == 0


async def test_a_lost_lease_cancels_its_block(client):
    with pytest.raises(lograft.LeaseExpiredError):
        async with client.lease(SHORT_TTL) as lease:
            cli("lease", "revoke", lease.id)
            await asyncio.Event().wait()


async def test_a_loss_after_the_last_await_cancels_nothing_outside_the_block(client, other):
    with pytest.raises(lograft.LockLostError):
        async with client.lock("job") as lock:
            other.delete(lock.key)
            eventually(lambda: not lock.held)
    assert await client.count() == 0


async def test_an_early_release_does_not_cancel_the_block(client):
    async with client.lock("job") as lock:
        await lock.release()
        assert await client.count() == 0


@pytest.mark.skipif(sys.version_info < (3, 11), reason="tasks do not count their cancellations")
async def test_a_loss_does_not_swallow_another_cancellation(client, other):
    async def hold():
        async with client.lock("job") as lock:
            other.delete(lock.key)
            try:
                await asyncio.Event().wait()
            finally:
                asyncio.current_task().cancel()
                await asyncio.sleep(0)

    with pytest.raises(asyncio.CancelledError):
        await asyncio.create_task(hold())


async def test_a_plain_with_says_to_use_async_with(client):
    openings = [client.lock("job"), client.lease(LONG_TTL), client.watch("k"), client.mirror("k")]
    for resource in [client, *openings, *await asyncio.gather(*openings)]:
        with pytest.raises(TypeError, match="use `async with`"), resource:
            pass
