//! Keeps the descriptors that this process has inherited from the programs that it starts.
//!
//! containerd and the server outlive their caller. A lock or a pipe of the caller that reached them would never close.
//! Whatever Isopod opens or receives itself is closed on exec from the start.

use std::ffi::OsString;
use std::os::fd::RawFd;

/// Marks all descriptors as close-on-exec, except the standard streams and those that a flag or a variable names.
pub fn keep_from_children() {
    let words: Vec<OsString> =
        std::env::args_os().chain(std::env::vars_os().map(|(_, value)| value)).collect();

    let entries = std::fs::read_dir("/proc/self/fd").into_iter().flatten().flatten();
    let open = entries.filter_map(|entry| entry.file_name().to_str()?.parse::<RawFd>().ok());
    for number in open.filter(|number| *number > libc::STDERR_FILENO && !is_named(*number, &words)) {
        // SAFETY: the call takes only numbers. It fails only for a descriptor that is closed already.
        unsafe { libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC) };
    }
}

/// `isopod up` passes a path such as `/dev/fd/3` on to the server.
fn is_named(number: RawFd, words: &[OsString]) -> bool {
    let end = format!("/fd/{number}");
    words.iter().any(|word| word.as_encoded_bytes().ends_with(end.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_that_a_flag_names_is_passed_on() {
        let words = ["up", "--token-file=/dev/fd/63", "/proc/self/fd/4", "5"].map(OsString::from);
        assert_eq!(
            [3, 4, 5, 6, 63].map(|number| is_named(number, &words)),
            [false, true, false, false, true]
        );
    }
}
