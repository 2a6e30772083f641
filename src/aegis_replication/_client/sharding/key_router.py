"""The loops that follow splits and merges."""

from collections.abc import AsyncIterator, Awaitable, Callable

from aegis_replication._base.loop_thread import page_items
from aegis_replication._base.short_paths import move_to_loop
from aegis_replication._client.arguments import deadline_in, seconds_until
from aegis_replication._client.rpc.calls import ShardSplit
from aegis_replication._client.rpc.levels import ReadOptions
from aegis_replication._client.sharding.layouts import Layout, Layouts
from aegis_replication._client.spans import cursor_after, resumed
from aegis_replication.state_machine.commands import KeyValue, Range
from aegis_replication.state_machine.message import Message


async def retry_on_split[Result](
    router: Layouts, attempt: Callable[[Layout, float], Awaitable[Result]], seconds: float
) -> Result:
    """Return `attempt(layout, seconds_left)`. After ShardSplit, which means no effect, retry with a newer layout."""
    layout, deadline = router.known_layout, deadline_in(seconds)
    if layout is None:
        await move_to_loop()  # only the loop may create groups
        layout = router.layout
    while True:
        try:
            return await attempt(layout, seconds)
        except ShardSplit as split:
            layout = await router.after_split(layout.map[split.shard], split.what, deadline)
        seconds = seconds_until(deadline)


async def scan_range(
    router: Layouts,
    query: Range,
    options: ReadOptions | None,
    seconds: float,
    make_query: Callable[[Range], Message] = lambda page: page,
) -> AsyncIterator[KeyValue]:
    """Yield all items of a range, fetching about `query.limit` at a time. Each fetch may take `seconds`.

    `make_query` returns the query to send for each page. Its result must be a Page.
    """
    layout = router.layout
    merge = layout.merge_for(query)
    while not merge.is_done:
        deadline = deadline_in(seconds)
        queries = {shard: make_query(page) for shard, page in merge.requests(query.limit).items()}
        try:
            items = merge.add(await layout.read_each(queries, options, deadline))
        except ShardSplit as split:
            layout = await router.after_split(layout.map[split.shard], split.what, deadline)
            merge = layout.merge_for(query)
        else:
            query = resumed(query, cursor_after(query, items[-1].key)) if items else query
            for item in page_items(items):
                yield item
