"""Check the name of a command's output file, and open the file."""

import os
from contextlib import AbstractContextManager
from pathlib import Path
from typing import BinaryIO, Final

from aegis_replication.cli.output import say, shell_quote
from aegis_replication.errors import InvalidArgument
from aegis_replication.storage.output_file import atomic_output, resolve_output

_COMPRESSORS: Final = {
    **{name: name for name in ("gzip", "bzip2", "xz", "lzma", "lz4", "zstd")},
    **{"gz": "gzip", "bz2": "bzip2", "zst": "zstd", "br": "brotli"},
}
_OTHER_FORMATS: Final = {
    *("csv", "tsv", "tab", "psv", "xls", "xlsx", "ods"),
    *("xml", "html", "yaml", "yml", "toml", "sql"),
    *("parquet", "avro", "orc", "arrow", "feather", "msgpack", "sqlite", "sqlite3"),
    *("zip", "tar", "tgz", "txz", "7z", "rar", "gpg", "age"),
}


def refuse_stdout_path(file: Path | None) -> None:
    """Raise InvalidArgument if an output that must be a file is named -, which stands for standard output."""
    if str(file) == "-":
        raise InvalidArgument("-: this output can't go to standard output: give the name of a file")


def new_file(file: Path, *, force: bool) -> AbstractContextManager[BinaryIO]:
    """Return `atomic_output(file)`. Without `force`, raises InvalidArgument if the file exists."""
    refuse_stdout_path(file)
    if os.path.exists(resolve_output(file)) and not force:
        raise InvalidArgument(f"{file} already exists: give another name, or use --force")
    return atomic_output(file)


def check_export_name(file: Path) -> None:
    """Raise InvalidArgument if the extension of `file` stands for a format other than plain JSON Lines."""
    extension = file.suffix[1:].lower()
    if extension in _COMPRESSORS:
        raise InvalidArgument(
            f"{file}: an export is not compressed: use the extension .jsonl, or run  aegis export | "
            f"{_COMPRESSORS[extension]} > {shell_quote(file)}"
        )
    if extension in _OTHER_FORMATS:
        raise InvalidArgument(
            f"{file}: the export format is JSON Lines, not {extension.upper()}: use the extension .jsonl"
        )


def warn_of_misleading_name(file: Path, reader: str) -> None:
    """Warn if a file that only the command `reader` can read has the extension of a well-known format."""
    if file.suffix[1:].lower() in {*_COMPRESSORS, *_OTHER_FORMATS, "json", "jsonl", "ndjson"}:
        say(f"aegis: {file} is not a {file.suffix} file, despite its name: read it with `{reader}`")
