"""Makes the golden recording of a revision that rebuilds a parent table, and so edits the schema.

python -m tests.golden.make_rebuild tests/golden/rebuild-16.recording
"""

import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.support.orm import Empty, add_revision

REVISION = """
    op.execute("create table parents (id integer primary key, up references parents, name)")
    op.execute("create table children (parent references parents on delete cascade)")
    op.execute("insert into parents values (1, 2, 'a'), (2, null, 'b')")
    op.execute("insert into children values (1), (2)")
    with op.batch_alter_table("parents") as batch:
        batch.alter_column("name", nullable=False)
    op.execute("delete from parents where id = 1")
"""

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, closing(engine := Empty()):
        engine.open(directory := Path(made))
        add_revision(directory, 1, REVISION)
        serve = engine._SQLiteEngine__write
        with engine.dry_run(), Path(sys.argv[1]).open("xb") as file:
            file.write(engine._aegis_writer.record(lambda: serve(engine.run_alembic, directory))[1])
