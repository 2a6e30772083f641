"""The hook with which PyInstaller finds this package's modules. The entry point `pyinstaller40` leads here."""

import os


def hook_folders() -> list[str]:
    """Return the folders in which PyInstaller looks for hooks."""
    return [os.path.dirname(__file__)]
