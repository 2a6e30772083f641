"""Records what a power cut could leave of a real directory, before each operation on it. POSIX only."""

import os
import stat
from contextlib import ExitStack
from pathlib import Path
from unittest import mock

from aegis_replication.storage.files import RealFiles


class PowerCuts(ExitStack):
    """Within its block, collects `trees`: nested dicts of names and contents. What exists at first is durable."""

    def __init__(self, root: Path):
        super().__init__()
        self.root, self.trees, self._handles = root, [], {}
        self._top = self._hold(root)
        self._flushed = {each: self._read(each) for each in map(self._hold, [root, *root.rglob("*")])}
        for name in ("mkdir", "rename", "replace", "unlink", "rmdir"):
            self.enter_context(mock.patch.object(os, name, self._after_cut(getattr(os, name))))
        self.enter_context(mock.patch.object(RealFiles, "sync", lambda _, handle: self._flush(os.fstat(handle))))
        self.enter_context(mock.patch.object(RealFiles, "sync_directory", lambda _, path: self._flush(os.stat(path))))

    def _after_cut(self, operation):
        return lambda *arguments, **keywords: (self.cut(), operation(*arguments, **keywords))[1]

    def _hold(self, path, parent=None):
        """Return a file's inode, and keep it open so that the number isn't used again."""
        if (inode := os.stat(path, dir_fd=parent).st_ino) not in self._handles:
            self._handles[inode] = os.open(path, os.O_RDONLY, dir_fd=parent)
            self.callback(os.close, self._handles[inode])
        return inode

    def _read(self, inode):
        status = os.fstat(handle := self._handles[inode])
        if not stat.S_ISDIR(status.st_mode):
            return os.pread(handle, status.st_size, 0)
        return {name: self._hold(name, handle) for name in os.listdir(handle)}

    def _flush(self, status):
        self.cut()
        self._flushed[status.st_ino] = self._read(status.st_ino)

    def _tree(self, inode, survives):
        now = self._read(inode)
        left = now if survives(inode, now) else self._flushed.get(inode, type(now)())
        return left if isinstance(left, bytes) else {name: self._tree(each, survives) for name, each in left.items()}

    def cut(self):
        """Record and return the trees that a cut leaves now, with several choices of unflushed changes that survive."""
        choices = (
            lambda inode, now: True,
            lambda inode, now: False,
            lambda inode, now: inode == self._top,
            lambda inode, now: inode != self._top,
            lambda inode, now: isinstance(now, dict),
        )
        trees = [self._tree(self._top, survives) for survives in choices]
        self.trees.extend(tree for tree in trees if tree not in self.trees)
        return trees


def write_tree(tree, directory: Path) -> Path:
    """Create `directory` with the contents of `tree`."""
    directory.mkdir()
    for name, each in tree.items():
        if isinstance(each, bytes):
            (directory / name).write_bytes(each)
        else:
            write_tree(each, directory / name)
    return directory
