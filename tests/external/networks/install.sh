#!/usr/bin/env bash
# Installs a Debian root, and Kubernetes' programs and etcd from conda-forge, into build/networks, where later runs find
# them. Without them, their tests are skipped.
set -euo pipefail
root=$PWD/build/networks
packages="kubernetes-server=1.34.3 kubernetes-client=1.34.3 etcd=3.4.16"
mkdir -p "$root"

if [[ $EUID -eq 0 && ! -d $root/debian ]]; then
    if ! command -v debootstrap >/dev/null; then
        echo "$0: debootstrap is missing, so the Debian root isn't installed" >&2
    elif unshare --mount true; then
        echo "installing Debian 13; see $root/debootstrap.log"
        rm -rf --one-file-system "$root/debian.partial"
        # In a mount namespace, an interrupted debootstrap leaves nothing mounted.
        unshare --mount debootstrap --variant=minbase --include=python3,python3-venv,ca-certificates,systemd,dbus \
            trixie "$root/debian.partial" >"$root/debootstrap.log"
        rm -f "$root"/debian.partial/var/cache/apt/archives/*.deb
        mv "$root/debian.partial" "$root/debian"
    fi
fi

[[ $EUID -eq 0 && $(cat "$root/installed.txt" 2>/dev/null) != "$packages" ]] || exit 0
command -v micromamba >/dev/null || { echo "$0: micromamba is missing, so Kubernetes isn't installed" >&2; exit 0; }
echo "installing $packages"
# shellcheck disable=SC2086
CONDA_PKGS_DIRS=$root/downloads micromamba create --quiet --yes --root-prefix "$root/mamba" --prefix "$root/programs" \
    --override-channels --channel conda-forge $packages
echo "$packages" >"$root/installed.txt"
