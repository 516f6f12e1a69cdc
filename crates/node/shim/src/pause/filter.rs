//! The seccomp filter of the pause process.

use std::mem::offset_of;

use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_long, seccomp_data, sock_filter};

use super::spec::Seccomp;

/// `AUDIT_ARCH_X86_64` or `AUDIT_ARCH_AARCH64`. There is no pause program for other architectures.
const ARCHITECTURE: u32 = if cfg!(target_arch = "x86_64") { 0xc000_003e } else { 0xc000_00b7 };

const ALLOWED: [(&str, c_long); 6] = [
    // For executing the program, and reporting a failure to do so.
    ("execve", libc::SYS_execve),
    ("write", libc::SYS_write),
    ("exit_group", libc::SYS_exit_group),
    // For the program, also after it was stopped or frozen.
    ("rt_sigaction", libc::SYS_rt_sigaction),
    ("restart_syscall", libc::SYS_restart_syscall),
    #[cfg(target_arch = "x86_64")]
    ("pause", libc::SYS_pause),
    #[cfg(not(target_arch = "x86_64"))]
    ("ppoll", libc::SYS_ppoll),
];

/// A BPF program that kills the process at any other system call.
pub fn instructions() -> Vec<sock_filter> {
    let statement = |code: u32, k| sock_filter { code: code as u16, jt: 0, jf: 0, k };
    let load = |offset: usize| statement(BPF_LD | BPF_W | BPF_ABS, offset as u32);
    let skip_if_equal =
        |value, count: usize| sock_filter { jt: count as u8, ..statement(BPF_JMP | BPF_JEQ, value) };
    let kill = statement(BPF_RET, libc::SECCOMP_RET_KILL_PROCESS);

    let mut program = vec![load(offset_of!(seccomp_data, arch)), skip_if_equal(ARCHITECTURE, 1), kill];
    program.push(load(offset_of!(seccomp_data, nr)));
    for (index, (_, number)) in ALLOWED.iter().enumerate() {
        program.push(skip_if_equal(*number as u32, ALLOWED.len() - index));
    }
    program.extend([kill, statement(BPF_RET, libc::SECCOMP_RET_ALLOW)]);
    program
}

/// Whether the profile allows, without conditions, every call that the filter allows.
pub fn is_within(profile: &Seccomp<'_>) -> bool {
    const ALLOW: &str = "SCMP_ACT_ALLOW";
    ALLOWED.iter().all(|(name, _)| {
        let mut rules = profile.syscalls.iter().filter(|rule| rule.names.contains(name)).peekable();
        (rules.peek().is_some() || profile.default_action == ALLOW)
            && rules.all(|rule| rule.action == ALLOW && rule.args.is_empty())
    })
}
