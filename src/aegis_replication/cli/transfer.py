"""Import keys and values from files into a cluster, and export them to files."""

import asyncio
import os
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Annotated, BinaryIO, Literal

import msgspec
from cyclopts import Parameter

from aegis_replication._client.client import Client
from aegis_replication._client.coordination.lease_requests import scan_unleased
from aegis_replication._tools.demo.progress import Progress
from aegis_replication.cli.loops import run
from aegis_replication.cli.new_file import check_export_name, new_file
from aegis_replication.cli.options import Flag, KeyPrefix, make_command
from aegis_replication.cli.output import escape_json, say, text_or_base64
from aegis_replication.cli.progress import progress
from aegis_replication.cli.reading import FORMAT_BY_EXTENSION, BadLine, Line, read_lines
from aegis_replication.cli.streams import ReadAhead, open_input, write_all
from aegis_replication.cli.target import TARGET, Target
from aegis_replication.errors import InvalidArgument

import_app = make_command(
    "import",
    "aegis import people.jsonl",
    "aegis import people.csv",
    "aegis import people.jsonl --from-line 120001   # resume an interrupted import",
    "zcat dump.gz | aegis import - --as jsonl",
)
export_app = make_command(
    "export", "aegis export all.jsonl", "aegis export users.jsonl --prefix user/", "aegis export | gzip > dump.gz"
)

_WRITE_BUFFER_BYTES = 256 * 1024


@import_app.default
def import_file(
    file: Annotated[Path, Parameter(allow_leading_hyphen=True)],
    /,
    *,
    form: Annotated[Literal["jsonl", "csv"] | None, Parameter(name="--as")] = None,
    encoding: str = "",
    from_line: int = 1,
    in_flight: int = 256,
    target: Target = TARGET,
) -> None:
    """Import the keys and values in FILE. When the command succeeds, all of them are durable on a majority.

    In JSON Lines, each line is {"key": "...", "value": "..."}. Use "key_base64" and "value_base64" for binary data.
    Other fields are ignored. In CSV, the first line is a header with the same field names, and the delimiter is a
    comma, semicolon, tab or |.

    If the import stops early, it prints the line to resume from. Importing a line is idempotent.

    Parameters
    ----------
    file
        The input file, or - for standard input.
    form
        The file format. Default: taken from the extension, .jsonl or .csv.
    encoding
        The text encoding, such as cp1252. Default: UTF-8, or UTF-16 if the file starts with its byte order mark.
    from_line
        The number of the first line to import, counted from 1.
    in_flight
        The number of concurrent writes.
    """
    if from_line < 1:
        raise InvalidArgument(f"--from-line {from_line}: lines are counted from 1")
    if not 1 <= in_flight <= 1000:
        raise InvalidArgument(f"--in-flight {in_flight}: give 1 to 1000")
    endings = [each.removeprefix(".").lower() for each in reversed(file.suffixes)]  # of people.csv.gz, too
    chosen: str | None = form or next(
        (FORMAT_BY_EXTENSION[each] for each in endings if each in FORMAT_BY_EXTENSION), None
    )
    with ExitStack() as stack:
        source = stack.enter_context(open_input(file))
        if chosen is None:
            raise InvalidArgument(f"{file}: unknown file format: use --as jsonl or --as csv")
        total = 0 if str(file) == "-" else os.fstat(source.fileno()).st_size
        shown = stack.enter_context(progress())
        lines = ReadAhead(
            source, lambda stream: read_lines(stream, str(file), chosen, from_line, encoding=encoding, tell=shown.say)
        )
        job = _Import(lines, str(file), shown, total)
        count, seconds = run(job.run(target, in_flight), "auto")
    say(f"imported {count:,} keys in {seconds:.1f} s")


class _Import:
    """Writes lines concurrently, and tracks the first line that is not yet acknowledged."""

    def __init__(self, lines: ReadAhead[Line], name: str, shown: Progress, total_bytes: int) -> None:
        self._lines, self._file_name, self._progress, self._total_bytes = lines, name, shown, total_bytes
        self._unacknowledged_lines: dict[int, None] = {}  # numbers of lines sent and not yet answered, in order
        self._keys: dict[bytes, asyncio.Event] = {}  # keys in these lines, each with what tells that it is there
        self._last_line_number = 0  # number of the last line taken
        self._read_bytes = 0
        self._imported_count = 0
        self._bad_lines: dict[int, BadLine] = {}  # by line; with any, no further line is taken

    async def run(self, target: Target, in_flight: int) -> tuple[int, float]:
        """Put all lines. Return how many, and the seconds it took. After an error, say from which line to go on."""
        began = time.monotonic()
        self._progress.begin("importing (bytes)", self._total_bytes)
        showing = asyncio.create_task(self._progress.follow(lambda: self._read_bytes))
        self._lines.start()
        try:
            async with target.connect() as database, asyncio.TaskGroup() as putting:
                for _ in range(in_flight):
                    putting.create_task(self._put_lines(database))
            if self._bad_lines:
                raise self._bad_lines[min(self._bad_lines)]
        except BaseExceptionGroup as group:
            self._print_resume_hint("before it stopped:")
            raise group.exceptions[0] from None
        except BadLine:
            self._print_resume_hint("before the line below: fix it, then")
            raise
        except (KeyboardInterrupt, asyncio.CancelledError):
            self._print_resume_hint("before the interruption:")
            raise
        finally:
            self._lines.stop()
            showing.cancel()
        self._progress.update(self._read_bytes)
        self._progress.end()
        return self._imported_count, time.monotonic() - began

    async def _put_lines(self, database: Client) -> None:
        """Put lines until there are no more or one is bad. Lines that are under way are still answered."""
        while not self._bad_lines:
            try:
                line = await self._lines.take()
            except BadLine as error:
                self._bad_lines[self._last_line_number + 1] = error
                return
            if line is None:
                return
            self._last_line_number, self._read_bytes = line.number, line.read_bytes
            self._unacknowledged_lines[line.number] = None
            earlier, done = self._keys.get(line.key), asyncio.Event()
            self._keys[line.key] = done
            try:
                if earlier is not None:  # of two lines with one key the later one counts
                    await earlier.wait()
                ttl = max(line.expires_ms / 1000 - time.time(), 0.001) if line.expires_ms else None
                await database.put(line.key, line.value, ttl=ttl)
            except InvalidArgument as error:
                self._bad_lines[line.number] = BadLine(f"{self._file_name}: line {line.number}: {error}")
                self._lines.stop()
                return
            finally:
                done.set()
                if self._keys[line.key] is done:
                    del self._keys[line.key]
            del self._unacknowledged_lines[line.number]
            self._imported_count += 1

    def _print_resume_hint(self, when: str) -> None:
        """Name the first line that may not have been put, if a line before it was."""
        if self._imported_count:
            line = next(iter(self._unacknowledged_lines), self._last_line_number + 1)
            say(f"aegis: {self._imported_count:,} keys were imported {when} resume with --from-line {line}")


# --- writing files --------------------------------------------------------------------------------------------------


@export_app.default
def export_file(
    file: Path | None = None,
    /,
    *,
    prefix: KeyPrefix = "",
    force: Flag = False,
    target: Target = TARGET,
) -> None:
    """Export keys and values as JSON Lines, in the format that `aegis import` reads.

    Each page of keys is read linearizably, but the export is not a snapshot: it may miss concurrent writes. Keys with a
    TTL get the field expires_ms, which `aegis import` honors. Keys attached to a lease are omitted.

    Parameters
    ----------
    file
        The output file, written atomically and readable by its owner only. Default, or -: standard output.
    force
        Overwrite an existing file.
    """
    if file is not None:
        check_export_name(file)
    with progress() as shown:
        if file is None or str(file) == "-":
            count = run(_export(sys.stdout.buffer, prefix, target, shown), "auto")
        else:
            with new_file(file, force=force) as sink:
                count = run(_export(sink, prefix, target, shown), "auto")
    say(f"exported {count:,} keys")


async def _export(sink: BinaryIO, prefix: str, target: Target, shown: Progress) -> int:
    """Write the keys that begin with `prefix` to `sink`, and return their number."""
    encode = msgspec.json.Encoder().encode
    chosen = os.fsencode(prefix) if prefix else None
    count, lines = 0, bytearray()

    async def flush() -> None:
        await write_all(sink, escape_json(bytes(lines)) if sink.isatty() else bytes(lines))
        lines.clear()

    async with target.connect() as database:
        shown.begin("exporting", await database.count(prefix=chosen))
        topology = await database._topology("export")
        async for item, expires_ms in scan_unleased(topology, chosen, database.scan(prefix=chosen)):
            expiry = {"expires_ms": expires_ms} if expires_ms else {}
            lines += (
                encode({**text_or_base64("key", item.key), **text_or_base64("value", item.value), **expiry}) + b"\n"
            )
            if len(lines) >= _WRITE_BUFFER_BYTES:
                await flush()
            count += 1
            if count % 1000 == 0:
                shown.update(count)
        await flush()
        shown.update(count)
        shown.end()
    return count
