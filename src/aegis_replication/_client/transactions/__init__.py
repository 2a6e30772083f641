"""The client's side of transactions. Read the modules in this order.

* `transaction`: the public class. `attempt` holds what it has read and written, and commits that; `ranges` holds its
  ranges, and `confirmation` the leaders that it has read from.
* `retries`: what follows a failed attempt. `tickets` reserves the keys of the next one.
* `own_writes`, `enclosing`: how other calls of the program find the attempts around them.
* `commits`, `resolution`, `unresolved`: two-phase commit across shards.
* `enlistment`, `decisions`, `recovery`, `resources`, `dbapi`, `drivers`: two-phase commit with other databases.
"""
