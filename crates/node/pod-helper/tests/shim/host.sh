# shellcheck shell=bash
# Sets up a private containerd, as the first process of new namespaces. A test's script follows.
set -eu
mount -t tmpfs tmpfs /run
# crun refuses most hybrid hosts, and writes plain files in place of the hidden hierarchy.
if mountpoint -q /sys/fs/cgroup/unified; then
  umount /sys/fs/cgroup/unified
  mount -t tmpfs tmpfs /sys/fs/cgroup/unified
fi
mkdir -p /run/test/{bin,image,layer/bin}
cd /run/test
PATH=/run/test/bin:$PATH:/usr/sbin
# ctr passes runc's options only to a shim of this name.
ln -s "$SHIM" bin/containerd-shim-runc-v2

# Makes bash report where a test stopped.
set -E
trap 'echo "failed: $BASH_COMMAND" >&2' ERR
trap 'tail -n 20 containerd.log >&2' EXIT

eventually() {
  local deadline=$((SECONDS + 60))
  until "$@" >/dev/null 2>&1; do
    if ((SECONDS > deadline)); then echo "never true: $*" >&2; exit 1; fi
    sleep 0.05
  done
}

not() { ! "$@"; }
status() { "$@" && echo 0 || echo $?; }
has_state() { ctr task ls | grep -q "^$1 .* $2"; }
pid_of() { cat "state/io.containerd.runtime.v2.task/$CONTAINERD_NAMESPACE/$1/init.pid"; }
shim_of() { awk '/^PPid/ { print $2 }' "/proc/$(pid_of "$1")/status"; }

start_containerd() {
  containerd --config config.toml >>containerd.log 2>&1 &
  containerd=$!
  eventually test -S /run/containerd/containerd.sock
}

kill_containerd() {
  kill -9 "$containerd"
  wait "$containerd" || true
  rm /run/containerd/containerd.sock
}

record_events() {
  ctr events >./events &
  eventually probe_events
}
probe_events() { ctr namespace label "$CONTAINERD_NAMESPACE" probe=1 && test -s events; }
task_events() {
  eventually grep /tasks/delete events
  grep -o ' /tasks/[a-z-]*' events | cut -d/ -f3 | uniq | xargs
}

# run NAME SCRIPT [OPTION...]: all containers form one pod, and see this directory as /test.
run() {
  ctr run --runc-binary "$RUNTIME" --annotation io.containerd.runc.v2.group=pod \
    --mount type=bind,src=/run/test,dst=/test,options=bind "${@:3}" test.invalid/tools:1 "$1" sh -c "$2"
}

# execute CONTAINER SCRIPT [OPTION...]
execute() { ctr task exec --exec-id "exec-$SRANDOM" "${@:3}" "$1" sh -c "$2"; }

remove() { ctr task delete --force "$@" >&2; }
collect_exit_code() { ctr task delete "$1" 2>&1 | grep -oP 'exit code \K\d+'; }

assert_clean() {
  eventually not grep -qsx 'containerd-shim\|sleep' /proc/[0-9]*/comm
  eventually not grep /run/test/state /proc/mounts
  eventually not compgen -G '/run/containerd/s/*'
  eventually not compgen -G "/sys/fs/cgroup/$CONTAINERD_NAMESPACE/*/"
  eventually not compgen -G "/sys/fs/cgroup/*/$CONTAINERD_NAMESPACE/*/tasks"
}

cat >config.toml <<EOF
version = 2
root = "/run/test/root"
state = "/run/test/state"
disabled_plugins = ["io.containerd.grpc.v1.cri", "io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
imports = []
EOF
start_containerd

cp /usr/bin/{sh,cat,seq,sleep,stty,tail} layer/bin
ldd layer/bin/* | grep -o '\s/[^ ]*' | sort -u | xargs cp --parents -t layer
tar -C layer -cf image/layer.tar .
printf '{"os":"linux","architecture":"%s","rootfs":{"type":"layers","diff_ids":["sha256:%.64s"]}}' \
  "$(dpkg --print-architecture)" "$(sha256sum image/layer.tar)" >image/config.json
echo '[{"Config":"config.json","RepoTags":["test.invalid/tools:1"],"Layers":["layer.tar"]}]' >image/manifest.json
tar -C image -c config.json manifest.json layer.tar | ctr image import - >/dev/null
