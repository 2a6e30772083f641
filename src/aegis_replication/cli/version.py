"""The command `aegis version`."""

from aegis_replication.cli.options import FORMAT, Format, make_command
from aegis_replication.cli.output import print_bytes, print_record

app = make_command("version", "aegis version", "aegis version -o json")


@app.default
def version(*, format: Format = FORMAT) -> None:
    """Print the versions of aegis, Python and the main dependencies."""
    from aegis_replication._server.observability.versions import DEPENDENCIES, versions

    record = versions()
    if format.output == "table":
        parts = ", ".join(f"{part} {record[part]}" for part in DEPENDENCIES if record[part])
        print_bytes(f"aegis {record['aegis']} (Python {record['python']}, {record['system']}, {parts})".encode())
    else:
        print_record(record, format.output)
