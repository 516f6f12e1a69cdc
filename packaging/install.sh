#!/bin/sh
# Installs Isopod from this directory. Usage: ./install.sh [PREFIX], /usr/local unless given.
set -eu
cd "$(dirname "$0")"
prefix=${1:-/usr/local}
runtime=runc
! command -v crun >/dev/null || runtime=crun
for need in containerd $runtime nft; do
  PATH=$PATH:/usr/sbin:/sbin command -v "$need" >/dev/null || echo "missing: $need; install it before isopod up" >&2
done
mkdir -p "$prefix/bin" "$prefix/share" /etc/isopod

# This directory may be mounted noexec, so the new binary is checked beside its destination.
staging=$(mktemp -d "$prefix/bin/.isopod.XXXXXX")
trap 'rm -rf "$staging"' EXIT
trap 'exit 1' HUP INT TERM
install -m 755 bin/isopod "$staging/isopod"
[ ! -d /run/systemd/system ] || sh ./check-before-restart "$staging/isopod"
# Otherwise a power cut could leave an empty program.
sync "$staging/isopod"
mv -f "$staging/isopod" "$prefix/bin/isopod"

cp -R share/. "$prefix/share/"
[ -e /etc/isopod/config.yaml ] || install -m 600 config.yaml /etc/isopod/config.yaml
if [ -d /run/systemd/system ]; then
  install -D -m 644 modules.conf /etc/modules-load.d/isopod.conf
  for unit in isopod.service isopod-agent.service; do
    sed "s|/usr/bin/isopod|$prefix/bin/isopod|" "systemd/$unit" > "/etc/systemd/system/$unit"
  done
  sync -f /etc/systemd/system
  systemctl daemon-reload
  systemctl try-restart isopod.service isopod-agent.service
fi
sync -f "$prefix/bin" /etc/isopod
echo "installed; start a cluster with: isopod up"
