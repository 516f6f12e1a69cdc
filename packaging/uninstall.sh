#!/bin/sh
# Stops the cluster and removes what install.sh installed. Usage: ./uninstall.sh [--purge] [PREFIX]; --purge deletes all data, too.
set -eu
cd "$(dirname "$0")"
purge=
if [ "${1:-}" = --purge ]; then purge=--purge; shift; fi
prefix=${1:-/usr/local}
# As with apt purge, a script's --purge is its consent. A person is asked.
if [ -n "$purge" ] && [ ! -t 0 ]; then
  "$prefix/bin/isopod" down --purge --yes
else
  "$prefix/bin/isopod" down "${purge:---yes}"
fi
rm -f "$prefix/bin/isopod" /etc/systemd/system/isopod.service /etc/systemd/system/isopod-agent.service /etc/modules-load.d/isopod.conf
(cd share && find . ! -type d) | while read -r file; do rm -f "$prefix/share/$file"; done
rm -rf "$prefix/share/doc/isopod" "$prefix/share/isopod"
if [ -n "$purge" ]; then
  rm -f /etc/isopod/config.yaml /etc/isopod/config.yaml.d/up.yaml
  for directory in /etc/isopod/config.yaml.d /etc/isopod; do
    [ ! -d "$directory" ] || rmdir --ignore-fail-on-non-empty "$directory"
  done
fi
if [ -d /run/systemd/system ]; then systemctl daemon-reload; fi
