"""Makes the golden recording of a migration that stores `shard_by`, and has it follow a rename.

python -m tests.golden.make_declaration tests/golden/declaration-16.recording
"""

import sys
import tempfile
from contextlib import closing
from functools import partial
from pathlib import Path

from aegis_replication._server.engines.declarations import bound_handlers
from aegis_replication.config.per_replica import ReplicaInfo
from tests.support.sqlite_rules import declaring, script

MIGRATION = """create table orders (id integer primary key autoincrement, who, code unique); create table feed (n);
    insert into orders (who) values ('ada'), ('bob'); alter table orders rename who to buyer;
    update orders set code = id; delete from orders where buyer = 'ada'"""

if __name__ == "__main__":
    kind = declaring("", {"orders": "who"}, unique_per_shard=["orders(code)"], local_tables=["feed"])
    with tempfile.TemporaryDirectory() as made, closing(engine := kind()):
        engine.replica = ReplicaInfo(Path(made), "n1", 3)
        handler = bound_handlers(engine)[type(command := script(MIGRATION))]
        engine.open(Path(made))
        with engine.dry_run(), Path(sys.argv[1]).open("xb") as file:
            file.write(engine._aegis_writer.record(partial(handler, command))[1])
