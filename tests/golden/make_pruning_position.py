"""Makes the golden position of a pruning that has finished one table, and one page of the next.

python -m tests.golden.make_pruning_position tests/golden/pruning-16.position
"""

import sys
import tempfile
from pathlib import Path

import msgspec

from tests.unit.sqlite.test_other_half import LOWER, NUMBERS, Shard

SCRIPT = f"""
    create table t (k text, n int, primary key (k, n)) without rowid;
    create table c (k text, n int, foreign key (k, n) references t);
    insert into t {NUMBERS.format(40)} select printf('key %02d', i), i from n; insert into c select * from t limit 8"""

if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as made, Path(sys.argv[1]).open("xb") as file:
        shard = Shard(Path(made, "shard.db"), SCRIPT, LOWER)
        file.write(msgspec.msgpack.encode(shard.step(shard.step(None))))
        shard.db.disconnect()
