#!/usr/bin/env bash
# Installs Kubernetes' programs and etcd from conda-forge into build/machines. Without them, their tests are skipped.
set -euo pipefail
root=$PWD/build/machines
packages="kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16"
mkdir -p "$root"

[[ $EUID -eq 0 && $(cat "$root/installed.txt" 2>/dev/null) != "$packages" ]] || exit 0
command -v micromamba >/dev/null || { echo "$0: micromamba is missing, so Kubernetes isn't installed" >&2; exit 0; }
echo "installing $packages"
# shellcheck disable=SC2086
CONDA_PKGS_DIRS=$root/downloads micromamba create --quiet --yes --root-prefix "$root/mamba" --prefix "$root/programs" \
    --override-channels --channel conda-forge $packages
echo "$packages" >"$root/installed.txt"
