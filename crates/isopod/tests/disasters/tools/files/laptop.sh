#!/bin/sh
# laptop COMMAND...
# Runs a command that has the cluster's kubeconfig, but none of the server's files, and so no backup repository.
exec unshare --mount --propagation slave sh -ec '
  mount -t tmpfs laptop /var/lib/isopod
  mount -t tmpfs laptop /run/isopod
  exec "$@"' laptop "$@"
