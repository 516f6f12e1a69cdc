//! The shim under a private containerd, driven by `ctr`. Both come from `PATH`; `ISOPOD_TEST_RUNTIME` names another
//! OCI runtime than runc.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Runs `script` with the functions of `host.sh`. It must print `expected`, and leave nothing behind.
#[track_caller]
fn check(script: &str, expected: &[&str]) {
    static NEXT: AtomicUsize = AtomicUsize::new(0);
    if !(prerequisites::root()
        && ["containerd", "ctr", "runc", "script", "python3"].into_iter().all(prerequisites::program))
    {
        return;
    }

    let namespace = format!("shim-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
    let output = Command::new("timeout")
        .args([
            "--signal=KILL",
            "180",
            "unshare",
            "--net",
            "--pid",
            "--mount-proc",
            "--kill-child",
            "bash",
            "-c",
        ])
        .arg(format!("{}\n{script}\nassert_clean", include_str!("host.sh")))
        .env("SHIM", env!("CARGO_BIN_EXE_pod-helper"))
        .env("RUNTIME", std::env::var("ISOPOD_TEST_RUNTIME").unwrap_or("runc".into()))
        .env("CONTAINERD_NAMESPACE", &namespace)
        .env_remove("CONTAINERD_ADDRESS")
        .output()
        .expect("run the script");

    let hierarchies =
        fs::read_dir("/sys/fs/cgroup").expect("list cgroups").flatten().map(|entry| entry.path());
    for hierarchy in hierarchies.chain(["/sys/fs/cgroup".into()]) {
        remove_cgroup(&hierarchy.join(&namespace));
    }

    let log = String::from_utf8_lossy(&output.stderr);
    assert_eq!(String::from_utf8_lossy(&output.stdout).lines().collect::<Vec<_>>(), expected, "{log}");
    assert!(output.status.success(), "{log}");
}

fn remove_cgroup(path: &Path) {
    for entry in fs::read_dir(path).into_iter().flatten().flatten() {
        remove_cgroup(&entry.path());
    }
    let _ = fs::remove_dir(path);
}

#[test]
fn streams_and_exit_codes_arrive_whole() {
    let script = r#"
        status run short 'echo out; echo error >&2; exit 3' --rm 2>errors
        grep -x error errors
        run pod 'sleep 999' -d
        status execute pod 'kill -40 $$'

        # ctr passes on the end of input only after the process has started.
        { seq 200000; eventually test -e reading; } | execute pod ': >/test/reading; cat' | cmp - <(seq 200000)

        files=$(ls /proc/"$(shim_of pod)"/fd | wc -l)
        (for code in 1 2 3 4 5 6; do status execute pod "exit $code" & done; wait) | sort | xargs
        has_no_more_files() { test "$(ls /proc/"$(shim_of pod)"/fd | wc -l)" -le "$files"; }
        eventually has_no_more_files
        remove pod"#;
    check(script, &["out", "3", "error", "168", "1 2 3 4 5 6"]);
}

#[test]
fn a_terminal_has_its_size_input_and_last_output() {
    let script = r#"
        echo 'until [ "$(stty size)" = "33 99" ]; do sleep 0.05; done; read word; seq 9000; echo "got $word"; exit 4' >dialog
        export -f run execute
        mkfifo keys
        run pod 'sleep 999' -d

        for command in 'run first "sh /test/dialog" -t --rm' 'execute pod "sh /test/dialog" -t'; do
            echo hello >keys &
            SHELL=$BASH script -qec "stty rows 33 cols 99; $command" /dev/null <>keys >screen || echo $?
            grep -o 'got hello' screen
        done
        remove pod"#;
    check(script, &["4", "got hello", "4", "got hello"]);
}

#[test]
fn output_goes_to_a_file_or_a_logger() {
    let script = r#"
        printf '#!/bin/sh\nexec 5>&- >/run/test/logged; echo $CONTAINER_ID "$@"; cat <&3; cat <&4' >logger
        chmod +x logger
        run a 'echo 1; echo 2 >&2' --rm --log-uri file:///run/test/new/file
        run b 'echo 3; echo 4 >&2' --rm --log-uri 'binary:///run/test/logger?key=value'
        sort new/file
        cat logged"#;
    check(script, &["1", "2", "b key value", "3", "4"]);
}

#[test]
fn failures_name_their_cause() {
    let script = r#"
        RUNTIME=no-runtime run a true 2>&1 | grep -o 'failed to run no-runtime'
        run b true --log-uri binary:///no-logger 2>&1 | grep -o 'failed to run /no-logger'
        run c true --env PATH=/nowhere 2>&1 | grep -o 'not found in $PATH'

        run pod 'sleep 999' -d
        ctr task exec --exec-id e pod no-program 2>&1 | grep -o 'OCI runtime exec failed'
        ctr task resume pod 2>&1 | grep -o 'cannot resume in a running state'
        remove pod"#;
    let causes = [
        "failed to run no-runtime",
        "failed to run /no-logger",
        "not found in $PATH",
        "OCI runtime exec failed",
        "cannot resume in a running state",
    ];
    check(script, &causes);
}

#[test]
fn a_container_in_a_shared_pid_namespace_exits_last_of_its_processes() {
    let script = r#"
        record_events
        run pod 'sleep 999 & exec sleep 999' -d --with-ns pid:/proc/1/ns/pid
        ctr task pause pod
        status has_state pod PAUSED
        ctr task resume pod
        execute pod 'exec sleep 999' -d
        ctr task ps pod | grep -c '^[0-9]'
        ctr task metrics pod | awk '/pids.current/ { print $2 }'

        ctr task kill pod
        eventually has_state pod STOPPED
        eventually not grep -qsx sleep /proc/[0-9]*/comm
        collect_exit_code pod
        task_events
        grep /tasks/exit events | grep -o 'status":[0-9]*' | cut -d: -f2 | xargs"#;
    check(
        script,
        &["0", "3", "3", "143", "create start paused resumed exec-added exec-started exit delete", "137 143"],
    );
}

#[test]
fn an_oom_kill_is_announced_before_the_exit() {
    let script = r#"
        record_events
        status run pod 'exec tail /dev/zero' --rm --memory-limit 20000000
        task_events"#;
    check(script, &["137", "create start oom exit delete"]);
}

#[test]
fn exit_code_and_output_wait_for_a_killed_containerd() {
    let script = r#"
        mkfifo go
        run pod 'sleep 999' -d
        run job 'read word </test/go; echo last words; exit 7' -d --fifo-dir /run/test/fifos
        kill_containerd
        echo >go
        eventually not test -e "/proc/$(pid_of job)"

        start_containerd
        cat fifos/*/job-stdout
        eventually has_state job STOPPED
        collect_exit_code job
        execute pod 'echo alive'
        remove pod"#;
    check(script, &["last words", "7", "alive"]);
}

#[test]
fn an_exit_code_survives_a_containerd_that_is_killed_during_the_deletion() {
    let script = r#"
        printf '#!/bin/sh\ncase "$*" in *" delete "*) : >/run/test/deleting
            until test -e /run/test/go; do sleep 0.1; done; esac; exec %s "$@"' "$RUNTIME" >bin/slow
        chmod +x bin/slow
        run pod 'sleep 999' -d
        RUNTIME=slow run job 'exit 7' -d --null-io
        eventually has_state job STOPPED
        ctr task delete job &
        eventually test -e deleting

        kill_containerd
        touch go
        eventually compgen -G 'state/*/*/job/deleted'
        start_containerd
        collect_exit_code job
        remove pod"#;
    check(script, &["7"]);
}

/// containerd runs the shim's `delete` action after the server has answered, and before it stores the exit code.
#[test]
fn an_exit_code_survives_a_containerd_that_is_killed_after_the_deletion() {
    let script = r#"
        run pod 'sleep 999' -d
        run job 'exit 7' -d --null-io
        eventually has_state job STOPPED
        printf '#!/bin/sh\n: >/run/test/deleting; exec tail -f /dev/null' >bin/stuck
        chmod +x bin/stuck
        ln -sf stuck bin/containerd-shim-runc-v2
        ctr task delete job &
        eventually test -e deleting

        kill_containerd
        ln -sf "$SHIM" bin/containerd-shim-runc-v2
        start_containerd
        collect_exit_code job
        remove pod"#;
    check(script, &["7"]);
}

#[test]
fn the_containers_of_a_killed_shim_are_removed_and_reported_as_killed() {
    let script = r#"
        record_events
        run a 'sleep 999' -d
        run b 'sleep 999' -d
        kill -9 "$(shim_of a)"

        eventually grep '/tasks/delete.*"a"' events
        eventually grep '/tasks/delete.*"b"' events
        grep -c '/tasks/exit.*status":137' events"#;
    check(script, &["2"]);
}

#[test]
fn a_stuck_creation_blocks_nothing_and_is_cleaned_up_after_a_killed_shim() {
    let script = r#"
        mkfifo go
        printf '#!/bin/sh\ncase "$*" in *" create "*) : >/run/test/stuck; read x </run/test/go; esac; exec %s "$@"' \
            "$RUNTIME" >bin/slow
        chmod +x bin/slow
        run pod 'sleep 999' -d
        RUNTIME=slow run late 'sleep 999' -d &
        eventually test -e stuck

        status execute pod 'exit 5'
        status run other 'exit 6' --rm
        kill -9 "$(shim_of pod)"
        echo 1<>go
        wait $! || echo failed"#;
    check(script, &["5", "6", "failed"]);
}

#[test]
fn an_idle_shim_sleeps_behind_a_private_socket() {
    let script = r#"
        run pod 'sleep 999' -d
        execute pod true
        shim=/proc/$(shim_of pod)
        stat -c %a /run/containerd/s /run/containerd/s/*
        ls "$shim/task" | wc -l
        awk '/^SigBlk/ { print $2 }' "/proc/$(pid_of pod)/status"

        stays_asleep() { before=$(grep ctxt "$shim/status"); sleep 1.5; test "$before" = "$(grep ctxt "$shim/status")"; }
        eventually stays_asleep
        remove pod"#;
    check(script, &["700", "600", "1", "0000000000000000"]);
}

/// ctr has no command for an update, so this sends the request itself, in version 3 of the API.
#[test]
fn limits_are_updated_and_a_signal_reaches_all_processes() {
    let script = r#"
        run pod 'sleep 999 & : >/test/started; wait $!' -d --memory-limit 52428800
        python3 - /run/containerd/s/* <<'END'
import socket, struct, sys
field = lambda tag, value: bytes([tag << 3 | 2, len(value)]) + value
update = field(1, b"pod") + field(2, field(2, b'{"memory":{"limit":41943040}}'))
request = field(1, b"containerd.task.v3.Task") + field(2, b"Update") + field(3, update)
shim = socket.socket(socket.AF_UNIX)
shim.connect(sys.argv[1])
shim.sendall(struct.pack(">IIBB", len(request), 1, 1, 0) + request)
shim.recv(1)
END
        ctr task metrics pod | grep -o 41943040

        eventually test -e started
        ctr task kill --all pod
        eventually has_state pod STOPPED
        collect_exit_code pod"#;
    check(script, &["41943040", "143"]);
}

/// CRIU depends too much on the kernel, so the runtime here only records a checkpoint, and restores by running anew.
#[test]
fn checkpoint_and_restore_reach_the_runtime() {
    let script = r#"
        cat >bin/recorder <<'END'
#!/bin/bash
case "$*" in
*" checkpoint "*) echo "$*" >/run/test/call ;;
*" restore "*) exec "$RUNTIME" $(sed -E 's/ restore / run /; s/--(image|work)-path \S+|--no-subreaper//g' <<<"$*") ;;
*) exec "$RUNTIME" "$@" ;;
esac
END
        chmod +x bin/recorder
        RUNTIME=recorder run pod '[ -e /test/call ] && exit 8; : >/test/started; sleep 999' -d
        eventually test -e started
        ctr container checkpoint --task pod test.invalid/saved:1
        grep -o -- '--image-path\|--leave-running' call
        remove pod

        record_events
        ctr container restore --live copy test.invalid/saved:1 >&2 || true
        eventually grep /tasks/exit events
        grep /tasks/exit events | grep -o 'status":[0-9]*' | cut -d: -f2
        remove copy || true"#;
    check(script, &["--image-path", "--leave-running", "8"]);
}

/// The ctr of containerd 1.6.20, like its CRI, stops reading as soon as it learns of the exit.
#[test]
fn a_reader_that_lags_behind_the_exit_gets_all_output() {
    let script = r#"
        run job 'seq 30000; : >/test/written' --rm | { eventually test -e written; sleep 0.5; wc -l; }"#;
    check(script, &["30000"]);
}

#[test]
fn a_reader_that_comes_after_the_exit_gets_all_output() {
    let script = r#"
        mkfifo go
        run job 'read word </test/go; seq 22000' -d --fifo-dir /run/test/fifos
        echo >go
        eventually has_state job STOPPED
        ctr task attach job | { read -r; sleep 0.5; tail -n 1; }"#;
    check(script, &["22000"]);
}

#[test]
fn a_stuck_runtime_is_killed_after_containerd_has_gone() {
    let script = r#"
        printf '#!/bin/sh\ncase "$*" in *" create "*) echo $$ >/run/test/stuck; exec sleep 999; esac' >bin/stuck
        chmod +x bin/stuck
        run pod 'sleep 999' -d
        RUNTIME=stuck run late true -d &
        eventually test -s stuck

        kill_containerd
        start_containerd
        eventually not test -e "/proc/$(cat stuck)"
        execute pod 'echo alive'
        remove pod"#;
    check(script, &["alive"]);
}

#[test]
fn a_request_for_stack_traces_does_not_end_the_pod() {
    let script = r#"
        run pod 'sleep 999' -d
        kill -USR1 "$(shim_of pod)"
        execute pod 'echo alive'
        remove pod"#;
    check(script, &["alive"]);
}

#[test]
fn an_exit_is_recorded_for_a_kubelet_that_asks_for_it() {
    let script = r#"
        status run unasked 'exit 6' --rm
        mkdir /run/containerd/exits
        status run job 'exit 7' --rm
        sed -E 's/[0-9]{19}/TIME/' /run/containerd/exits/*"#;
    check(script, &["6", "7", r#"{"id":"job","code":7,"at":TIME,"oom_killed":false}"#]);
}

#[test]
fn a_paused_container_dies_although_its_runtime_does_not_thaw_it() {
    let script = r#"
        printf '#!/bin/sh\ncase "$*" in *" kill "*) kill -9 $(cat init.pid); exit 0; esac; exec %s "$@"' \
            "$RUNTIME" >bin/plain
        chmod +x bin/plain
        RUNTIME=plain run pod 'sleep 999' -d --null-io
        ctr task pause pod
        ctr task kill --signal KILL pod
        eventually has_state pod STOPPED
        collect_exit_code pod"#;
    check(script, &["137"]);
}

#[test]
fn runc_is_called_for_a_start_only_if_the_container_has_hooks() {
    let script = r#"
        printf '#!/bin/sh\necho "$*" >>/run/test/calls; exec %s "$@"' "$(command -v runc)" >bin/runc
        chmod +x bin/runc
        RUNTIME=runc run pod 'sleep 999' -d
        runc --root "/run/containerd/runc/$CONTAINERD_NAMESPACE" state pod | grep -o running
        remove pod

        ctr container info --spec pod | python3 -c 'import json, sys
spec = json.load(sys.stdin)
spec["root"]["path"] = "/run/test/layer"
spec["hooks"] = {"poststart": [{"path": "/usr/bin/touch", "args": ["touch", "/run/test/hook"]}]}
json.dump(spec, sys.stdout)' >spec.json
        ctr run -d --config spec.json hooked
        ls hook
        grep -o 'start .*' calls
        remove hooked"#;
    check(script, &["running", "hook", "start hooked"]);
}

#[test]
fn a_container_that_dies_before_its_start_fails_to_start() {
    let script = r#"
        printf '#!/bin/sh\n%s "$@" || exit; case "$*" in *" create "*) kill -9 $(cat init.pid); esac' \
            "$(command -v runc)" >bin/runc
        chmod +x bin/runc
        RUNTIME=runc status run job 'echo ran' --rm"#;
    check(script, &["1"]);
}
