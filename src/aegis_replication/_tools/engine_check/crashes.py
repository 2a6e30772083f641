"""Checks that a TransactionalEngine stores its metadata, and that a crash can't separate it from the state."""

import sys
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import Final, TypeAlias, cast

from aegis_replication._tools.engine_check.driver import Driver, blaming, metadata_at, require
from aegis_replication._tools.engine_check.history import History
from aegis_replication.storage_engine import TransactionalEngine

_Image: TypeAlias = dict[Path, bytes | None]  # the files that a kill would leave; None for a directory

_IMAGE_BYTES_MAX: Final = 16 * 1024 * 1024
_STEPS_MAX: Final = 100  # of one commit


def check_transactions(history: History) -> None:
    """Raise Mistake if a restart loses metadata, or finds that of another state."""
    _check_metadata(history)
    for position in history.sample_changes():
        _check_uncommitted(history, position)
        _check_killed_commit(history, position)


def _check_metadata(history: History) -> None:
    """Check that binary metadata is added, replaced and deleted, and is kept with the state."""
    kept, replaced, deleted = b"\x00\xff kept", b"\x00\xff replaced", b"\x00\xff deleted"
    first = dict.fromkeys((kept, replaced, deleted), b"\x80\x00")
    expected = {**metadata_at(history.end), kept: first[kept], replaced: b"\xfe"}
    with blaming("`load_metadata` must return what `save_metadata` was given"), history.replica() as driver:
        history.replay(driver, 0, history.end, asks=False)
        for changes in first, {replaced: b"\xfe", deleted: None, b"never stored": None}:
            driver.begin(history.end, [])
            _engine(driver).save_metadata(changes)
            driver.engine.commit()
        _engine(driver).flush()
        require((found := _metadata(driver)) == expected, f"it returns {found!r:.300}, not {expected}")
    mistake = "a restart loses flushed data, or `close` leaves files open"
    with blaming(mistake), history.replica(driver.directory) as restarted:
        require(_metadata(restarted) == expected, "the metadata differs")
        history.expect(restarted, history.end)


def _check_uncommitted(history: History, position: int) -> None:
    """Check that nothing remains of a transaction that is closed without a commit."""
    with history.replica() as driver:
        _begin_after_flush(history, driver, position)
    with history.replica(driver.directory) as restarted:
        require(
            _metadata(restarted) == metadata_at(position),
            "metadata is stored outside the transaction, or `close` commits: it has changed without a `commit`",
        )
        with blaming("a handler writes outside the transaction"):
            history.replay(restarted, position, history.end)


def _check_killed_commit(history: History, position: int) -> None:
    """Check that the state and the metadata agree wherever a kill interrupts a commit."""
    with history.replica() as driver:
        _begin_after_flush(history, driver, position)
        images = _commit_in_steps(driver)
    for directory in driver.directory, *(_write_image(image, history.new_directory()) for image in images):
        mistake = (
            "metadata is stored outside the transaction, or `commit` isn't atomic, as a restart after a kill shows"
        )
        with blaming(mistake), history.replica(directory) as restarted:
            found = _metadata(restarted)
            require(found in (metadata_at(position), metadata_at(position + 1)), "flushed metadata is lost")
            history.expect(restarted, position if found == metadata_at(position) else position + 1)


def _begin_after_flush(history: History, driver: Driver, position: int) -> None:
    """Make the state at `position` durable, and run the next command without committing it."""
    driver.begin(0, history.commands[:position])
    driver.engine.commit()
    _engine(driver).flush()
    driver.begin(position, [history.commands[position]])


def _commit_in_steps(driver: Driver) -> list[_Image]:
    """Commit, and return the distinct images before that, after each of its native calls, and at the end."""
    images: list[_Image] = []
    steps = count()

    def add_image() -> None:
        with suppress(OSError):  # Windows can't read a locked file
            image = _read_image(driver.directory)
            # The second read shows whether a thread of the engine was writing during the first.
            if image is not None and image not in images and image == _read_image(driver.directory):
                images.append(image)

    def on_event(frame: object, event: str, argument: object) -> None:
        if event == "c_return" and next(steps) < _STEPS_MAX:
            add_image()

    add_image()
    if sys.getprofile() is None:  # a native profiler couldn't be put back
        sys.setprofile(on_event)
    try:
        driver.engine.commit()
    finally:
        if sys.getprofile() is on_event:
            sys.setprofile(None)
    add_image()
    return images


def _read_image(directory: Path) -> _Image | None:
    """Return the contents of a directory, or None if they are too large."""
    paths = sorted(directory.rglob("*"))
    if sum(path.stat().st_size for path in paths) > _IMAGE_BYTES_MAX:
        return None
    return {path.relative_to(directory): None if path.is_dir() else path.read_bytes() for path in paths}


def _write_image(image: _Image, directory: Path) -> Path:
    """Fill the empty `directory`, and return it."""
    for path, content in image.items():
        if content is None:
            (directory / path).mkdir()
        else:
            (directory / path).write_bytes(content)
    return directory


def _engine(driver: Driver) -> TransactionalEngine:
    """Return the driver's engine, with its type."""
    return cast(TransactionalEngine, driver.engine)


def _metadata(driver: Driver) -> dict[bytes, bytes]:
    """Return the committed metadata."""
    return dict(_engine(driver).load_metadata())
