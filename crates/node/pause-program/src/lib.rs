//! The `pause` program of pod sandboxes, as machine code. The program only waits, and so keeps a pod's namespaces
//! alive. Isopod puts it in the sandbox image. The shim recognizes it by its bytes, and confines it to the system calls
//! that it makes.

#![forbid(unsafe_code)]

/// The program's machine code for x86-64. It ignores SIGCHLD, so that the kernel reaps the orphans that are re-parented
/// to process 1 of a shared namespace, and then pauses for ever. As process 1 it is stopped by SIGKILL, which runtimes
/// send to sandboxes.
#[rustfmt::skip]
const X86_64: [u8; 68] = [
    0xb8, 0x0d, 0x00, 0x00, 0x00,             // mov  eax, 13 (rt_sigaction)
    0xbf, 0x11, 0x00, 0x00, 0x00,             // mov  edi, 17 (SIGCHLD)
    0x48, 0x8d, 0x35, 0x13, 0x00, 0x00, 0x00, // lea  rsi, [rip+0x13] (action)
    0x31, 0xd2,                               // xor  edx, edx
    0x41, 0xba, 0x08, 0x00, 0x00, 0x00,       // mov  r10d, 8
    0x0f, 0x05,                               // syscall
    0xb8, 0x22, 0x00, 0x00, 0x00,             // mov  eax, 34 (pause)
    0x0f, 0x05,                               // syscall
    0xeb, 0xf7,                               // jmp  to the mov above
    // action: handler SIG_IGN, no flags, no restorer, empty mask
    1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0,
];

/// The program's machine code for 64-bit ARM. It ignores SIGCHLD, and then waits for ever in ppoll(2) without
/// descriptors, because this architecture has no pause(2).
#[rustfmt::skip]
const AARCH64: [u32; 21] = [
    0xd280_10c8, // mov  x8, 134 (rt_sigaction)
    0xd280_0220, // mov  x0, 17 (SIGCHLD)
    0x1000_0161, // adr  x1, action
    0xd280_0002, // mov  x2, 0
    0xd280_0103, // mov  x3, 8
    0xd400_0001, // svc  0
    0xd280_0928, // mov  x8, 73 (ppoll)
    0xd280_0000, // mov  x0, 0
    0xd280_0001, // mov  x1, 0
    0xd280_0002, // mov  x2, 0
    0xd280_0003, // mov  x3, 0
    0xd400_0001, // svc  0
    0x17ff_fffa, // b    to the second mov x8
    // action, as above
    1, 0, 0, 0, 0, 0, 0, 0,
];

/// The program as a static ELF executable for this machine, or `None` on an unsupported architecture.
pub fn program() -> Option<Vec<u8>> {
    executable(std::env::consts::ARCH)
}

/// Wraps the machine code for `architecture` in a minimal ELF file; `None` if there is no code for that architecture.
fn executable(architecture: &str) -> Option<Vec<u8>> {
    let (machine, code) = match architecture {
        "x86_64" => (62, X86_64.to_vec()),
        "aarch64" => (183, AARCH64.iter().flat_map(|word| word.to_le_bytes()).collect()),
        _ => return None,
    };

    const HEADERS: u64 = 64 + 56;
    const BASE: u64 = 0x40_0000;
    /// The segment's alignment: the largest page size that Linux has on these architectures.
    const PAGE: u64 = 0x1_0000;
    let size = HEADERS + code.len() as u64;

    let mut elf = vec![0x7f, b'E', b'L', b'F', 2, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0];
    let half = |elf: &mut Vec<u8>, n: u16| elf.extend_from_slice(&n.to_le_bytes());
    let word = |elf: &mut Vec<u8>, n: u32| elf.extend_from_slice(&n.to_le_bytes());
    let long = |elf: &mut Vec<u8>, n: u64| elf.extend_from_slice(&n.to_le_bytes());

    half(&mut elf, 2); // executable
    half(&mut elf, machine);
    word(&mut elf, 1);
    long(&mut elf, BASE + HEADERS); // entry point
    long(&mut elf, 64); // program headers
    long(&mut elf, 0);
    word(&mut elf, 0);
    for n in [64, 56, 1, 0, 0, 0] {
        half(&mut elf, n);
    }

    word(&mut elf, 1); // loadable segment
    word(&mut elf, 5); // read, execute
    for n in [0, BASE, BASE, size, size, PAGE] {
        long(&mut elf, n);
    }

    elf.extend_from_slice(&code);
    Some(elf)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn both_architectures_have_a_program() {
        for (architecture, machine) in [("x86_64", 62), ("aarch64", 183)] {
            let program = super::executable(architecture).unwrap();
            assert_eq!((&program[..4], program[18]), (&b"\x7fELF"[..], machine));
        }
        assert!(super::executable("sparc").is_none());
    }

    #[test]
    fn the_program_runs_and_waits() {
        let path = std::env::temp_dir().join(format!("isopod-pause-{}", std::process::id()));
        std::fs::write(&path, super::program().unwrap()).unwrap();
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
        let mut child = std::process::Command::new(&path).spawn().unwrap();
        // The program is waiting once the kernel reports it blocked in its final system call.
        let call = if cfg!(target_arch = "aarch64") { "73 " } else { "34 " };
        let syscall = format!("/proc/{}/syscall", child.id());
        let waits = (0..500).any(|_| {
            std::thread::sleep(std::time::Duration::from_millis(10));
            std::fs::read_to_string(&syscall).is_ok_and(|s| s.starts_with(call))
        });
        let alive = child.try_wait().unwrap().is_none();
        let _ = child.kill();
        let _ = child.wait();
        let _ = std::fs::remove_file(&path);
        assert!(alive, "exited");
        assert!(waits, "does not wait");
    }
}
