#!/bin/sh
# A machine's part in `isopod upgrade`. It runs in the host's namespaces, with the host's programs.
#
# Usage: machine.sh VERB TOKEN [ARGUMENT...], where TOKEN names the command that calls. The answer is lines of
# NAME=VALUE, of which the last is "end=" or "error=...". Every verb can be repeated, as an answer may be lost.
#
# A trial or an installation is the work of a transient unit, the guard. However the guard ends, systemd then runs
# `leave`, which returns to the installed program. All state of a trial is in /run, so a boot ends it too.
set -u
umask 022
export PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin LC_ALL=C

run=/run/isopod-upgrade
# Unlike the data directory, this is not mounted noexec.
work=/usr/local/lib/isopod-upgrade
# Exists from the start of an installation to its end, even across a power cut.
unfinished=$work.unfinished
guard=isopod-upgrade.service

say() { printf '%s=%s\n' "$1" "$(printf %s "$2" | tr -s '\n ' '  ')"; }
obstacle() { say obstacle "$1"; }
fail() { say error "$1"; exit 1; }

get() { cat "$run/$1" 2>/dev/null; }
put() { printf '%s\n' "$2" >"$run/$1.$$" && mv -f "$run/$1.$$" "$run/$1"; }
property() { systemctl show --value --property "$2" "$1" 2>/dev/null; }
digest() { sha256sum <"$1" | cut -c 1-64; }
# Setting the clock does not change this.
now() { cut -d . -f 1 /proc/uptime; }

load() {
  unit=$(get unit)
  program=$(get program)
  drop_in=/run/systemd/system/$unit.d/zz-isopod-upgrade.conf
}

require_owner() {
  [ "$(get owner)" = "$token" ] || fail "the machine has restarted, or no longer waits for this command"
}

guard_runs() {
  case $(property $guard ActiveState) in active | activating | deactivating) true ;; *) false ;; esac
}

runs_installed() {
  [ "$(stat -L -c %d:%i "/proc/$(property "$unit" MainPID)/exe" 2>/dev/null)" = "$(stat -c %d:%i "$program")" ]
}

# --- The unit's command line

# Copies unit files with one line for each setting, and without comments.
join_settings() {
  sed -e '/^[[:space:]]*[#;]/d' |
    sed -e ':a' -e '/\\$/{' -e 'N' -e 's/\\\n/ /' -e 'ba' -e '}' |
    sed -E 's/^[[:space:]]*([A-Za-z]+)[[:space:]]*=[[:space:]]*/\1=/'
}

start_line() { systemctl cat "$unit" | join_settings | sed -n 's/^ExecStart=//p' | tail -n 1; }

# rewrite LINE REPLACEMENT prints nothing unless the line calls Isopod. In the replacement, \1 is what comes before the
# program, \2 the program, \4 what follows it, and \6 the subcommand.
rewrite() {
  edge="[:space:]\"'"
  call="(^[-:+!]*|^.*[$edge])(([^$edge]*/)?isopod)([\"']? +(--log-level[= ][^ ]+ +)?)(server|agent)\\b"
  printf '%s\n' "$1" | sed -n -E "s#$call${3:-}#$2#p"
}

# Runs PROGRAM's `config check` as the unit would run the server: with its flags and variables.
check_configuration() {
  name=isopod-upgrade-check-$$.service
  {
    printf '%s\n' '[Service]' Type=oneshot TimeoutStartSec=120 "StandardOutput=file:$run/output"
    systemctl cat "$unit" | join_settings | grep -E '^(Environment|EnvironmentFile|WorkingDirectory|LoadCredential)='
    printf 'ExecStart=%s\n' "$(rewrite "$(start_line | sed 's/^-//')" "\\1$1\\4config check")"
  } >"/run/systemd/system/$name"

  : >$run/output
  complaint=$(systemctl start "$name" 2>&1)
  status=$?
  [ -s $run/output ] || put output "$complaint"

  rm -f "/run/systemd/system/$name"
  systemctl reset-failed "$name" 2>/dev/null
  return $status
}

# --- Checks

# Whether a process listens on a TCP port of this network namespace.
listens() {
  sockets=$(cat /proc/net/tcp /proc/net/tcp6 2>/dev/null |
    awk -v port="$(printf ':%04X$' "$2")" '$4 == "0A" && $2 ~ port { print "socket:[" $10 "]" }')
  [ -n "$sockets" ] && readlink "/proc/$1/fd/"* 2>/dev/null | grep -qxF "$sockets"
}

# claim PORT makes the caller the only command that this machine obeys. The kubelet's port tells whether the node is
# the unit's, or that of another cluster on the same machine.
do_claim() {
  [ -d /run/systemd/system ] || fail "it does not run systemd"
  found=
  for name in isopod.service isopod-agent.service; do
    if listens "$(property $name MainPID)" "$1"; then found=$name; fi
  done
  [ -n "$found" ] || fail "neither isopod.service nor isopod-agent.service runs this node"

  if ! { mkdir -p $run && put owner "$token" && put unit $found; }; then fail "cannot write to $run"; fi
  load
  do_keep
}

# describe_program PREFIX PROGRAM
describe_program() {
  text=$("$2" version 2>&1) || return
  say "$1-version" "$(echo "$text" | awk '$1 == "isopod" { print $2 }')"
  say "$1-kubernetes" "$(echo "$text" | awk '$1 == "Kubernetes" { print $2 }')"
  say "$1-digest" "$(digest "$2")"
}

# describe_disk NAME DIRECTORY
describe_disk() {
  say "$1" "$(stat -c %d "$2") $(df -P -k "$2" | awk 'END { print $(NF - 4), $(NF - 2) }')"
  [ -w "$2" ] || obstacle "$2 is read-only"
}

# Reports what is installed, and how.
do_inspect() {
  require_owner
  word=$(rewrite "$(start_line)" '\2' '.*')
  program=$(readlink -e "$(command -v "$word")") ||
    fail "ExecStart of $unit does not call isopod server or isopod agent"
  put program "$program"
  say unit "$unit"
  describe_program installed "$program" || fail "the installed $program does not run: $text"

  is_complete=yes
  if [ -e $unfinished ] || ! runs_installed; then is_complete=no; fi

  record=$(dpkg-query --show --showformat '${Status}' isopod 2>/dev/null)
  case $program:$record in
    /usr/bin/isopod: | /usr/bin/isopod:*not-installed | /usr/bin/isopod:*config-files) inspect_tarball ;;
    /usr/bin/isopod:*) inspect_package ;;
    *) inspect_tarball ;;
  esac
  say complete $is_complete

  # The files of an earlier command do not count as used space.
  guard_runs || rm -rf $work
  mkdir -p ${work%/*}
  describe_disk work-disk ${work%/*}
  describe_disk program-disk "${program%/*}"
}

inspect_package() {
  say format deb
  case $record in hold*) say held yes ;; esac
  case $record in *' ok installed') ;; *) is_complete=no ;; esac
}

inspect_tarball() {
  say format tarball
  if owner=$(dpkg-query --search "$program" 2>/dev/null || rpm -qf "$program" 2>/dev/null); then
    obstacle "$program belongs to a package ($owner). Upgrade it with the package manager"
  elif owner=$(pacman -Qqo "$program" 2>/dev/null); then
    obstacle "$program belongs to the package $owner. Upgrade it with pacman"
  elif [ "${program%/bin/isopod}" = "$program" ] || ! grep -qsF "$program" "/etc/systemd/system/$unit"; then
    obstacle "$program and $unit come from neither the Debian package nor install.sh"
  fi
}

# describe BYTES reads the beginning of a Debian package, which the command may be unable to decompress.
do_describe() {
  require_owner
  head -c "$1" >$run/control.deb
  for field in Package Version Architecture Installed-Size Program-Sha256; do
    value=$(dpkg-deb --field $run/control.deb $field 2>&1) || fail "$value"
    say $field "$value"
  done
}

# receive BYTES DIGEST
do_receive() {
  require_owner
  ! guard_runs || fail "an earlier upgrade is still at work"
  rm -rf $work
  if ! { mkdir $work && head -c "$1" >$work/package.$$; }; then fail "cannot write to $work"; fi

  # Without an answer, the command sends the file again.
  [ "$(stat -c %s $work/package.$$)" = "$1" ] || exit 1
  [ "$(digest $work/package.$$)" = "$2" ] || fail "the file has changed since the command read it"
  mv $work/package.$$ $work/package
}

# Prints the clauses of a package's Depends that the packages on standard input, as NAME|VERSION|PROVIDES, do not meet.
unmet() {
  present=$(cat)
  echo "$1" | tr ',' '\n' | while read -r clause; do
    echo "$clause" | tr '|' '\n' | tr '()' '  ' | while read -r name relation version; do
      if [ -z "$relation" ]; then
        echo "$present" | awk -F '[|, ]+' -v name="$name" '{ for (i = 1; i <= NF; i++) if ($i == name) print }'
      else
        have=$(echo "$present" | awk -F '|' -v name="$name" '$1 == name { print $2; exit }')
        if [ -n "$have" ] && dpkg --compare-versions "$have" "$relation" "$version"; then echo met; fi
      fi
    done | grep -q . || echo "$clause"
  done
}

# prepare FORMAT unpacks the new release, and checks that both releases would start.
do_prepare() {
  require_owner
  rm -rf $work/tree $run/order $run/before $run/invocation $run/began $run/ended $run/installed $run/log
  mkdir $work/tree
  put format "$1"

  if [ "$1" = deb ]; then
    text=$(dpkg-deb --extract $work/package $work/tree 2>&1)
  else
    text=$(tar -xzf $work/package -C $work/tree --strip-components 1 --no-same-owner 2>&1)
  fi || fail "the file is damaged, or cannot be unpacked here: $text"

  if [ "$1" = deb ]; then
    new=$work/tree/usr/bin/isopod
    check=$work/tree/usr/lib/isopod/check-before-restart
    missing=$(dpkg-query --show --showformat '${db:Status-Status} ${Package}|${Version}|${Provides}\n' |
      sed -n -E 's/^(installed|triggers-[a-z]+) //p' | unmet "$(dpkg-deb --field $work/package Depends)" | paste -s -d ,)
    [ -z "$missing" ] || obstacle "the package needs $missing. Install that first"
  else
    new=$work/tree/bin/isopod
    check=$work/tree/check-before-restart
  fi
  put new $new

  # Under SELinux, systemd starts only what is labelled as a program.
  if [ -e /sys/fs/selinux/enforce ]; then chcon --reference "$program" $new; fi
  describe_program new $new || fail "the new program does not run: $text"

  # The installer has a check of its own, which does not see the flags in ExecStart.
  if ! check_configuration $new || { [ -e $check ] && ! sh $check $new >$run/output 2>&1; }; then
    obstacle "the new release rejects the configuration: $(get output)"
  elif ! check_configuration "$program"; then
    obstacle "the upgrade could not be undone, as the installed release rejects the configuration: $(get output)"
  fi
}

# --- Orders for the guard

start_guard() {
  printf '%s\n' "$SCRIPT" >$run/machine.sh
  put order "$1"
  systemctl reset-failed $guard 2>/dev/null
  text=$(systemd-run --quiet --collect --unit $guard --description "Isopod: trial and installation of a release" \
    --property "ExecStopPost=/bin/sh $run/machine.sh leave guard" --property TimeoutStopSec=600 \
    /bin/sh $run/machine.sh guard guard 2>&1) || { rm -f $run/order; fail "cannot start $guard: $text"; }
}

# try SECONDS VARIABLE=VALUE... runs the new release, until `keep` has not been called for so many seconds.
do_try() {
  require_owner
  [ ! -e $run/order ] || return 0
  put patience "$1"
  put deadline $(($(now) + $1))
  shift

  {
    printf '%s\n' '[Service]' Restart=always RestartSec=5 ExecStart=
    printf 'ExecStart=%s\n' "$(rewrite "$(start_line)" "\\1$(get new)\\4\\6")"
    printf 'Environment=%s\n' "$@"
  } >$run/trial.conf || fail "cannot write to $run"
  start_guard try
}

do_back() {
  [ ! -e $run/owner ] || require_owner
  if [ "$(get order)" = try ]; then put order back; fi
}

do_install() {
  require_owner
  case $(get order) in
    try) put order install ;;
    '') start_guard install ;;
  esac
}

do_keep() {
  if [ "$(get owner)" = "$token" ] && [ -e $run/patience ]; then put deadline $(($(now) + $(get patience))); fi
  do_status
}

do_status() {
  case $(get owner) in
    "$token") say owner caller ;;
    '') return ;;
    *) say owner other ;;
  esac

  # The guard writes its outcome before it ends, so this is read first.
  if guard_runs; then say order "$(get order)"; fi
  if [ -e $run/installed ]; then say installed yes; fi
  if [ -e $run/waiting ]; then say waiting yes; fi
  if [ -e $run/ended ]; then say ended "$(get ended)"; fi
  get log | sed 's/^/log=/'

  invocation=$(property "$unit" InvocationID)
  if [ "$(property "$unit" ActiveState)" = active ] && [ -n "$program" ]; then
    if runs_installed; then
      say program installed
    elif [ "$invocation" = "$(get invocation)" ] && property "$unit" ExecStart | grep -qF "$(get new)"; then
      say program new
    fi
    say invocation "$invocation"
  fi
}

# --- The guard

do_guard() {
  # Lets the answer leave, for which the running release is needed.
  sleep 1
  if [ "$(get order)" = try ]; then
    put began "$(date +%s)"
    put before "$(property "$unit" InvocationID)"
    install -D -m 644 $run/trial.conf "$drop_in" && systemctl daemon-reload && systemctl restart --no-block "$unit" ||
      return
  fi

  while [ "$(get order)" = try ]; do
    reason=$(find_fault)
    if [ -n "$reason" ]; then
      put ended "$reason"
      return
    fi
    sleep 1
  done

  if [ "$(get order)" = install ]; then install_release; else put ended "the command has ended the trial"; fi
}

# Prints why the trial must end, if it must.
find_fault() {
  if [ "$(now)" -gt "$(get deadline)" ]; then
    echo "the machine has not heard from the command for $(get patience) s"
    return
  fi

  state=$(systemctl show --property InvocationID,ActiveState,SubState,Job "$unit") || return
  invocation=$(echo "$state" | sed -n 's/^InvocationID=//p')
  [ "$invocation" != "$(get before)" ] || return
  [ -e $run/invocation ] || put invocation "$invocation"

  case $state in
    *SubState=auto-restart* | *ActiveState=failed*) echo "the new release has crashed" ;;
    *ActiveState=inactive*) is_stopped && echo "somebody has stopped $unit" ;;
    *) [ "$invocation" = "$(get invocation)" ] || echo "the new release has crashed, or was restarted" ;;
  esac
}

# Whether the unit was stopped on purpose.
is_stopped() {
  [ "$(property "$unit" ActiveState)" = inactive ] &&
    case $(property "$unit" Job) in '' | 0) true ;; *) false ;; esac
}

install_release() {
  : >$unfinished
  sync -f $unfinished
  # The installer then restarts the unit into the program that it has installed.
  rm -f "$drop_in"

  if [ "$(get format)" = deb ]; then install_package; else install_tarball; fi >$run/output 2>&1 </dev/null
  status=$?
  if [ $status != 0 ]; then
    tail -n 20 $run/output >$run/log
    put ended "the installation has failed"
    return
  fi

  sync -f "$program"
  rm $unfinished
  put installed yes
}

# Waits up to ten minutes for another program that has dpkg's lock.
install_package() {
  limit=$(($(now) + 600))
  until text=$(DEBIAN_FRONTEND=noninteractive dpkg --force-confold --install $work/package 2>&1); do
    if [ "$(now)" -gt $limit ] || ! echo "$text" | grep -qE 'locked by|unable to (acquire|lock)'; then
      echo "$text"
      return 1
    fi
    put waiting yes
    sleep 2
  done
}

install_tarball() {
  sh $work/tree/install.sh "${program%/bin/isopod}"
}

# Returns to the installed program, which is the new one after an installation.
do_leave() {
  rm -f "$drop_in" $run/waiting
  rmdir "${drop_in%/*}" 2>/dev/null
  systemctl daemon-reload

  [ -e $run/installed ] || [ -e $run/ended ] || put ended "$guard was stopped"
  if [ ! -e $run/installed ] && [ ! -e $run/log ] && [ -e $run/began ]; then
    timeout 3 journalctl --sync
    # systemd remarks on each process that outlives a restart.
    timeout 5 journalctl --unit "$unit" --since "@$(get began)" --output cat --no-pager |
      grep -vE 'left-over process|usually indicates unclean|remains running after' | tail -n 15 >$run/log
  fi
  if is_stopped || runs_installed; then return; fi

  # A start has no time limit, so this waits only until it has begun.
  invocation=$(property "$unit" InvocationID)
  systemctl reset-failed "$unit"
  systemctl restart --no-block "$unit" || return
  while [ "$(property "$unit" InvocationID)" = "$invocation" ] && ! is_stopped; do sleep 1; done
}

# --- Cleaning up

do_clean() {
  case $(get owner) in "$token" | '') ;; *) return ;; esac
  ! guard_runs || fail "$guard is still at work"
  rm -rf $work $run /run/systemd/system/isopod-upgrade-check-*.service
}

# idle SECONDS is the pod's own process. When the command has been silent for so long, it cleans up and ends.
do_idle() {
  trap 'rm -f "$heard"; exit 0' TERM
  silence=0
  while [ $silence -lt "$1" ] || guard_runs; do
    if rm "$heard" 2>/dev/null; then silence=0; fi
    sleep 5 &
    wait $!
    silence=$((silence + 5))
  done
  do_clean
}

# Without arguments, the functions are only defined.
if [ $# -gt 0 ]; then
  verb=$1
  token=$2
  shift 2

  heard=$run.$token
  case $verb in guard | leave | clean) ;; *) : >"$heard" ;; esac
  load
  "do_$verb" "$@"
  [ "$token" = guard ] || echo end=
fi
