#!/usr/bin/env bash
# Runs one block of the tutorial, $COMMANDS, as if in the terminal of the earlier blocks. It answers questions with y.
set -e
exec 2>&1

# The test is root already, but its cluster is not in the default directories.
sudo() {
  env -u KUBECONFIG ISOPOD_DATA_DIR="$SERVER_DATA_DIR" ISOPOD_RUN_DIR="$SERVER_RUN_DIR" \
    ISOPOD_WRITE_KUBECONFIG="$SERVER_KUBECONFIG" "$@"
}

save_terminal() {
  export -n COMMANDS
  { export -p && declare -f; } >terminal
}

touch terminal
# shellcheck source=/dev/null
source ./terminal
trap save_terminal EXIT

set -a
eval "$COMMANDS" <<<y
