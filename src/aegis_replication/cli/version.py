"""The command `aegis version`."""

from aegis_replication.cli.options import FORMAT, Format, make_command
from aegis_replication.cli.output import print_bytes, print_record

app = make_command("version", "aegis version", "aegis version -o json")


@app.default
def version(*, format: Format = FORMAT) -> None:
    """Print the versions of aegis, Python and the main dependencies, and the newest supported formats."""
    from aegis_replication._server.observability.versions import DEPENDENCIES, versions

    record = versions()
    if format.output == "table":
        parts = [  # scripts read this line, so a new part goes last
            f"Python {record['python']}",
            record["system"],
            *(f"{part} {record[part]}" for part in DEPENDENCIES if record[part]),
            f"entry format {record['frame_format']}",
            f"directory format {record['directory_format']}",
            f"protocol {record['protocol_highest']}",
        ]
        print_bytes(f"aegis {record['aegis']} ({', '.join(parts)})".encode())
    else:
        print_record(record, format.output)
