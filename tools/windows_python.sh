#!/usr/bin/env bash
# Run CPython for Windows under Wine, with the arguments of `python`. `make install-windows` installs it.
set -euo pipefail

bed=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../build/windows")
export WINEPREFIX=$bed/wine WINEDEBUG=-all
# Wine 8 crashes in Python's WMI queries, for which `platform` has a fallback, and its C runtime lacks functions that
# NumPy needs. conda-forge brings Microsoft's. Each `stat` would ask the mount manager's process for the volume, which
# doubles the time of a node's start.
export WINEDLLOVERRIDES='wbemprox,winedbg.exe,mountmgr.sys=d;ucrtbase=n,b'
# The folders that conda would put on PATH, for OpenSSL's libraries and for the command `aegis`.
export WINEPATH="Z:$bed/python;Z:$bed/python/Library/bin;Z:$bed/python/Scripts"
unset PYTHONDONTWRITEBYTECODE # without bytecode, each start of a node takes many seconds
# Under Wine 8, Python fails to start if its output is a file.
wine "$bed/python/python.exe" "$@" </dev/null 2>&1 | cat
