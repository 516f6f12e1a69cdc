//! The parts of `machine.sh` that only handle text. The rest needs a machine with systemd.

use std::process::Command;

use crate::pods::SCRIPT;

/// Runs `code` after the script's definitions, with `input` in the variable `INPUT`.
fn run(code: &str, input: &str) -> String {
    let output =
        Command::new("sh").arg("-c").arg(format!("{SCRIPT}\n{code}")).env("INPUT", input).output().unwrap();
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    String::from_utf8(output.stdout).unwrap().trim_end().to_owned()
}

#[test]
fn only_the_program_of_a_command_line_is_replaced() {
    for (line, program, on_trial) in [
        ("/usr/bin/isopod server", "/usr/bin/isopod", "/new server"),
        ("-/opt/isopod/bin/isopod agent $FLAGS", "/opt/isopod/bin/isopod", "-/new agent $FLAGS"),
        (
            r#"isopod server --data-dir /srv/isopod --x "a & b""#,
            "isopod",
            r#"/new server --data-dir /srv/isopod --x "a & b""#,
        ),
        ("/usr/bin/nice -n 5 /usr/bin/isopod server", "/usr/bin/isopod", "/usr/bin/nice -n 5 /new server"),
        (
            "/bin/sh -c 'exec isopod --log-level debug agent'",
            "isopod",
            "/bin/sh -c 'exec /new --log-level debug agent'",
        ),
        (r#""/usr/bin/isopod" server"#, "/usr/bin/isopod", r#""/new" server"#),
        ("/usr/local/bin/start-isopod server", "", ""),
        ("/usr/bin/isopod kubelet", "", ""),
    ] {
        assert_eq!(run(r#"rewrite "$INPUT" '\2' '.*'"#, line), program, "{line}");
        assert_eq!(run(r#"rewrite "$INPUT" '\1/new\4\6'"#, line), on_trial, "{line}");
    }
}

#[test]
fn the_command_line_is_that_of_the_last_drop_in_with_all_its_lines() {
    let unit = "# /usr/lib/systemd/system/isopod.service\n[Service]\nExecStart=/usr/bin/isopod server\n\n\
        # override.conf\n[Service]\nExecStart=\n ExecStart = /usr/bin/isopod server \\\n# why\n--a \\\n--b\n#ExecStart=no\n";
    let line = run(r#"unit=; systemctl() { printf %s "$INPUT"; }; start_line"#, unit);
    assert_eq!(line, "/usr/bin/isopod server  --a  --b");
}

#[test]
fn a_dependency_is_met_by_any_alternative_that_is_installed_or_provided() {
    // Every version in this test has one digit.
    let dpkg = r#"dpkg() { [ "$3" = '>=' ] && [ "$2" -ge "$4" ]; }"#;
    let installed = "libc6|2|\ncontainerd.io|7|containerd, runc\nkmod|1|";
    for (depends, unmet) in [
        ("libc6 (>= 2), kmod", ""),
        ("libc6 (>= 3), kmod, nftables", "libc6 (>= 3)\nnftables"),
        ("containerd (>= 6) | containerd.io (>= 6), crun | runc", ""),
        ("containerd (>= 6) | other", "containerd (>= 6) | other"),
        ("", ""),
    ] {
        assert_eq!(
            run(&format!(r#"{dpkg}; echo "$INPUT" | unmet '{depends}'"#), installed),
            unmet,
            "{depends}"
        );
    }
}
