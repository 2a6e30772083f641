"""The hooks for forks, which Windows doesn't have."""

import sys

if sys.platform == "win32":
    from aegis_replication._base.system.windows.forking import call_before_fork, call_in_forked_child
else:
    from aegis_replication._base.system.posix.forking import call_before_fork, call_in_forked_child

__all__ = ["call_before_fork", "call_in_forked_child"]
