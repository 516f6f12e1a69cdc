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

# Replaces a unit, unless the user has edited it: then it has a setting that is in neither this release's unit nor the
# copy of the last one's.
install_unit() {
  installed=/etc/systemd/system/$1
  original=$prefix/share/isopod/$1
  sed "s|/usr/bin/isopod|$prefix/bin/isopod|" "systemd/$1" > "$staging/$1"
  known=$staging/$1
  [ ! -s "$original" ] || known=$original

  if grep -qsF "$prefix/bin/isopod" "$installed" && grep -v -e '^#' -e '^$' "$installed" | grep -vxFf "$known" | grep -qvxFf "$staging/$1"; then
    echo "kept $installed, which you have edited; this release's is $original" >&2
  else
    install -m 644 "$staging/$1" "$installed.new"
    sync "$installed.new"
    mv -f "$installed.new" "$installed"
  fi
  install -D -m 644 "$staging/$1" "$original"
}

# This directory may be mounted noexec, so the new binary is checked beside its destination.
rm -rf "$prefix"/bin/.isopod.??????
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
  install_unit isopod.service
  install_unit isopod-agent.service
  sync -f /etc/systemd/system
  systemctl daemon-reload
  systemctl try-restart isopod.service isopod-agent.service
fi
sync -f "$prefix/bin" /etc/isopod
echo "installed; start a cluster with: isopod up"
