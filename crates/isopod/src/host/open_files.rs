//! The limit on open files. Shells set a soft limit of 1024, which a server's connections soon use up.

use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// As in the systemd units. Containers inherit it, and some programs allocate memory for every possible descriptor.
const WANTED: u64 = 1 << 20;

/// Raises the soft limit as far as the hard limit allows.
pub fn raise_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        // The process works with the lower limit too.
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard.min(WANTED).max(soft), hard);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_soft_limit_rises_to_the_hard_one() {
        let (_, hard) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, hard.min(WANTED) - 1, hard).unwrap();
        raise_limit();
        assert_eq!(getrlimit(Resource::RLIMIT_NOFILE).unwrap(), (hard.min(WANTED), hard));
    }
}
