#!/usr/bin/env bash
# Print the path of an interpreter for a version of Python, as in `bash tools/find_python.sh 3.15`.
# It is python3.15 from PATH if that works. Otherwise micromamba installs one from conda-forge into build/pythons/.
set -euo pipefail

version=${1-}
if [[ $# -ne 1 || ! $version =~ ^3\.[0-9]+$ ]]; then
    echo "find_python.sh: expected one version such as 3.15, not '$*'" >&2
    exit 2
fi
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/.." && pwd)/build/pythons/$version

# A name on PATH isn't enough: pyenv has shims for inactive versions, and Debian packages ensurepip separately.
print_path() { "$1" -c 'import ensurepip, sys, venv; print(sys.executable)' 2>/dev/null; }

if print_path "python$version" || print_path "$prefix/bin/python"; then
    exit
fi
if ! command -v micromamba >/dev/null; then
    echo "find_python.sh: PATH has no python$version that can create a virtual environment: install it" \
        "(for example with \`uv python install $version\`), or install micromamba, which then provides it" >&2
    exit 1
fi
rm -rf "$prefix" # what an interrupted installation has left
micromamba create --quiet --yes --prefix "$prefix" --override-channels --channel conda-forge "python=$version" >&2
"$prefix/bin/python" -c 'import sys; print(sys.executable)'
