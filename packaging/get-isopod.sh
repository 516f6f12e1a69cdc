#!/bin/sh
# Downloads a release of Isopod, verifies and installs it, and starts a server or joins one. See `usage` below.
# Only the last line runs anything, so a download of this script that breaks off changes nothing.

# scripts/release/collect fills this in.
DEFAULT_BASE_URL=
# The file in which `isopod up` saves its flags. An agent's flags go there too, so that a purge deletes them.
FLAGS_FILE=/etc/isopod/config.yaml.d/up.yaml
DATA_DIR=/var/lib/isopod
SYSTEMD_DIR=/run/systemd/system
PACKAGE_BINARY=/usr/bin/isopod
TARBALL_BINARY=/usr/local/bin/isopod
JOIN_TIMEOUT=180

usage() {
  cat <<'END'
Usage: get-isopod.sh [--base-url URL] [server | agent | install] [FLAG...]

  server    install Isopod, then run `isopod up` with the flags
  agent     install Isopod, then join the cluster at --server URL as a worker; takes the flags of `isopod agent`
  install   only install or upgrade Isopod

Without a command, a machine keeps its role. A new machine becomes a server, or an agent if --server is given.

  --base-url URL      the directory that has SHA256SUMS and the packages (or ISOPOD_BASE_URL)
  --token-file FILE   the token for joining a cluster (or ISOPOD_TOKEN)
END
}

warn() { printf 'get-isopod: warning: %s\n' "$1" >&2; }
fail() { printf 'get-isopod: %s\n' "$1" >&2; exit 1; }
has() { command -v "$1" >/dev/null; }

set_option() { # NAME VALUE
  [ -n "$2" ] || fail "$1 needs a value"
  case $1 in
    --base-url) base_url=$2 ;;
    --server) server=$2 ;;
    --token) token=$2 ;;
    --token-file)
      # Without a byte-order mark and carriage returns.
      token=$(sed "1s/^$(printf '\357\273\277')//; s/[[:space:]]*\$//" <"$2") || fail "failed to read the token in $2"
      [ -n "$token" ] || fail "the token file $2 is empty"
      ;;
  esac
}

set_role() {
  [ -z "$role" ] || fail "unexpected argument after the command $role"
  case $1 in
    server | agent | install) role=$1 ;;
    *) fail "unknown command $1. The commands are server, agent and install" ;;
  esac
}

# Prints what this machine is already: server, agent or nothing.
current_role() {
  if [ -e "$DATA_DIR/pki/ca.key" ] || systemctl is-enabled --quiet isopod.service 2>/dev/null; then
    echo server
  elif [ -e "$DATA_DIR/cluster.json" ] || systemctl is-enabled --quiet isopod-agent.service 2>/dev/null; then
    echo agent
  fi
}

choose_role() { # FLAG...
  current=$(current_role)
  role=${role:-$current}
  role=${role:-${server:+agent}}
  role=${role:-server}

  if [ "$role" = install ]; then
    [ -z "$*$server$token" ] || fail "the command install starts nothing, so it takes no flags, server or token"
  elif [ "$role $current" = 'server agent' ]; then
    fail "this machine already has the role agent. To make it a server, copy server-token from a server, and run isopod up --token-file server-token"
  elif [ "$role" != "${current:-$role}" ]; then
    fail "this machine already has the role $current. To start over without its data, run isopod down --purge and delete $FLAGS_FILE"
  elif [ "$role" = agent ]; then
    [ -d "$SYSTEMD_DIR" ] || fail "starting an agent needs systemd. Use the command install, and run isopod agent from your service manager"
    [ -n "$server" ] || is_configured server || fail "an agent needs --server https://SERVER:6443"
    [ -n "$token$current" ] || is_configured token || fail "an agent needs --token-file FILE or ISOPOD_TOKEN"
  fi
}

# Whether a configuration file seems to set this flag. An agent that has joined has what it needs.
is_configured() {
  [ -n "$current" ] || grep -Eqrs "^[^# ]*$1(-file)?\"?:" "${FLAGS_FILE%.d/*}" "${FLAGS_FILE%/*}"
}

# Sets the pattern of the file to download. A machine that was installed from the tarball stays with the tarball.
choose_format() {
  # A 64-bit kernel may run a 32-bit system, as on Raspberry Pi OS.
  machine="$(uname -s) $(dpkg --print-architecture 2>/dev/null || uname -m)"
  case $machine in
    'Linux amd64' | 'Linux x86_64') arch=amd64 ;;
    'Linux arm64' | 'Linux aarch64') arch=arm64 ;;
    *) fail "Isopod runs on Linux with amd64 or arm64, and this machine is $machine" ;;
  esac
  getconf GNU_LIBC_VERSION >/dev/null 2>&1 || fail "Isopod's binary needs glibc, which this system does not have"

  if has apt-get && [ ! -e "$TARBALL_BINARY" ]; then
    pattern="isopod_[0-9A-Za-z.+~-]+_${arch}[.]deb"
    isopod=$PACKAGE_BINARY
  else
    pattern="isopod-[0-9A-Za-z.+~-]+-linux-${arch}[.]tar[.]gz"
    isopod=$TARBALL_BINARY
  fi
}

download() { # NAME
  url=${base_url%/}/$1
  # A redirect must not lead from HTTPS to HTTP.
  curl --fail --silent --show-error --globoff --location --proto-redir "=https,${url%%:*}" --retry 3 \
    --connect-timeout 30 --speed-time 60 --output "$work/$1" --url "$url" ||
    fail "failed to download $url. Nothing was installed"
}

download_and_verify() {
  download SHA256SUMS
  entry=$(tr -d '\r' <"$work/SHA256SUMS" | grep -E "^[0-9a-f]{64} [ *]$pattern\$") ||
    fail "SHA256SUMS at $base_url lists no package for this machine ($arch). Nothing was installed"
  [ "$(echo "$entry" | wc -l)" = 1 ] || fail "SHA256SUMS at $base_url lists several versions. Nothing was installed"
  file=${entry##*[ *]}

  echo "downloading $file"
  download "$file"
  checksum=$(sha256sum <"$work/$file")
  [ "${checksum%% *}" = "${entry%% *}" ] || fail "$file does not match its checksum in SHA256SUMS. Nothing was installed"
  echo "verified the checksum of $file"
}

install_release() {
  if [ "$isopod" = "$TARBALL_BINARY" ]; then
    tar -C "$work" --no-same-owner -xzf "$work/$file"
    sh "$work/${file%.tar.gz}/install.sh"
    return
  fi

  # apt reads the package as an unprivileged user.
  chmod 755 "$work"
  apt-get update -qq || warn "apt-get update failed; continuing with the package lists that this machine has"
  DEBIAN_FRONTEND=noninteractive apt-get install -q -y --no-remove -o DPkg::Lock::Timeout=300 \
    -o Dpkg::Options::=--force-confold "$work/$file"
}

start_server() { # FLAG...
  if [ -n "$*$server$token" ] && systemctl is-active --quiet isopod.service 2>/dev/null; then
    warn "the running server keeps its flags. To change them, run isopod up --restart with the new flags"
  fi
  "$isopod" up "$@"
}

# Prints the agent's flags as lines of NAME=VALUE, from the arguments and from ISOPOD_ variables.
agent_flags() { # FLAG...
  given=' '
  while [ $# -gt 0 ]; do
    flag=${1#--}
    shift
    case $flag in
      *=*) ;;
      *) case ${1---} in --*) flag=$flag=true ;; *) flag=$flag=$1 && shift ;; esac ;;
    esac
    printf '%s\n' "$flag"
    given="$given${flag%%=*} "
  done

  for name in $("$isopod" agent --help | sed -n 's/^ \{1,6\}--\([a-z0-9-]*\).*/\1/p'); do
    case $given in *" $name "*) continue ;; esac
    if value=$(printenv "ISOPOD_$(echo "$name" | tr a-z- A-Z_)"); then printf '%s=%s\n' "$name" "$value"; fi
  done
}

# Prints the YAML file with the flags from standard input in place of their earlier values.
merge_flags() { # FILE
  awk -v earlier="$1" -v quote="'" '
    {
      name = substr($0, 1, index($0, "=") - 1)
      value = substr($0, length(name) + 2)
      gsub(quote, quote quote, value)
      separator = (name in values) ? ", " : ""
      values[name] = values[name] separator quote value quote
    }
    END {
      # The two flags exclude each other, and an empty list clears the value of another file.
      if ("token" in values) values["token-file"] = ""
      while ((getline line < earlier) > 0) {
        if (line ~ /^[^ #-].*:/) is_replaced = (substr(line, 1, index(line, ":") - 1) in values)
        if (!is_replaced || line ~ /^#/) print line
      }
      for (name in values) print name ": [" values[name] "]"
    }'
}

start_agent() { # FLAG...
  # In a file, a misspelled flag would only cause a warning.
  "$isopod" agent "$@" --help >/dev/null

  mkdir -p "${FLAGS_FILE%/*}"
  umask 077
  [ ! -e "$FLAGS_FILE" ] || cp -p "$FLAGS_FILE" "$work/earlier.yaml"
  agent_flags "$@" | merge_flags "$FLAGS_FILE" >"$FLAGS_FILE.new"
  sync "$FLAGS_FILE.new"
  is_joining=true
  mv "$FLAGS_FILE.new" "$FLAGS_FILE"

  echo "starting the agent"
  if ! timeout --foreground "$JOIN_TIMEOUT" systemctl restart isopod-agent.service; then
    journalctl --unit isopod-agent.service --lines 10 --output cat --no-pager >&2 || true
    fail "the agent failed to join the cluster; its log is above. The new flags were not saved"
  fi
  is_joining=false
  systemctl enable --quiet isopod-agent.service
  sync -f "$FLAGS_FILE"
  echo "The agent is running. On a server, kubectl get nodes lists this machine."
}

# Flags that the agent did not start with must not spoil the next attempt, or an agent that worked before.
undo_join() {
  if [ -e "$work/earlier.yaml" ]; then mv "$work/earlier.yaml" "$FLAGS_FILE"; else rm -f "$FLAGS_FILE"; fi
  systemctl stop isopod-agent.service
  [ -z "$current" ] || systemctl start --no-block isopod-agent.service
}

clean_up() {
  if $is_joining; then undo_join || true; fi
  rm -rf "$work"
}

main() {
  set -eu
  umask 022
  # Variables that were never exported keep the token from the package manager and its scripts.
  unset role base_url server token
  role=
  base_url=${ISOPOD_BASE_URL:-$DEFAULT_BASE_URL}
  server=${ISOPOD_SERVER:-}
  token=${ISOPOD_TOKEN:-}
  [ -z "${ISOPOD_TOKEN_FILE:-}" ] || set_option --token-file "$ISOPOD_TOKEN_FILE"
  unset ISOPOD_SERVER ISOPOD_TOKEN ISOPOD_TOKEN_FILE

  # Takes this script's options out of the arguments, and leaves the flags for isopod.
  option=
  has_flags=false
  for word; do
    shift
    if [ -n "$option" ]; then
      set_option "$option" "$word"
      option=
      continue
    fi
    case $word in
      -h | --help) usage && return ;;
      --base-url | --server | --token | --token-file) option=$word ;;
      --base-url=* | --server=* | --token=* | --token-file=*) set_option "${word%%=*}" "${word#*=}" ;;
      -*) has_flags=true && set -- "$@" "$word" ;;
      *) if $has_flags; then set -- "$@" "$word"; else set_role "$word"; fi ;;
    esac
  done
  [ -z "$option" ] || fail "$option needs a value"

  case $base_url in
    https://* | file://*) ;;
    http://*) warn "$base_url is not HTTPS, so the checksums detect damage but not tampering" ;;
    *) fail "pass --base-url with the https://, http:// or file:// URL of a release's files" ;;
  esac
  [ "$(id -u)" = 0 ] || fail "installing needs root. Run this script with sudo"
  has curl || fail "curl is missing. Install it and run this script again"
  choose_format
  choose_role "$@"

  # /tmp may be in memory, of which a small board has little.
  work=$(mktemp -d "${TMPDIR:-/var/tmp}/get-isopod.XXXXXX")
  is_joining=false
  trap clean_up EXIT
  trap 'exit 1' HUP INT TERM
  download_and_verify
  install_release </dev/null

  # Every user can read a process's arguments, but not its environment.
  [ -z "$token" ] || export ISOPOD_TOKEN="$token"
  [ -z "$server" ] || export ISOPOD_SERVER="$server"
  case $role in
    server) start_server "$@" </dev/null ;;
    agent) start_agent "$@" </dev/null ;;
  esac
}

# The braces make a part of this line a syntax error, rather than a call without arguments.
{ main "$@"; }
