//! The user who has run this command through sudo.

use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

/// `None` without sudo.
pub fn caller() -> Option<User> {
    let uid = std::env::var("SUDO_UID").ok()?.parse().ok()?;
    User::from_uid(Uid::from_raw(uid)).ok().flatten()
}

/// The existing path that the caller has probably meant by `missing`. Under sudo, Compose takes `~`, `$HOME` and `$USER`
/// for root's. Giving it the caller's values instead would move the mounts of projects that already run.
pub fn callers_path(missing: &Path) -> Option<PathBuf> {
    let caller = caller()?;
    let root = Account { name: "root".into(), home: std::env::home_dir()? };
    counterpart(missing, &root, &Account { name: caller.name, home: caller.dir })
}

struct Account {
    name: String,
    home: PathBuf,
}

/// The existing path that is to `caller` what `path` is to `root`.
fn counterpart(path: &Path, root: &Account, caller: &Account) -> Option<PathBuf> {
    let by_home = path.strip_prefix(&root.home).ok().map(|rest| caller.home.join(rest));
    let by_name: PathBuf =
        path.iter().map(|part| if *part == *root.name { caller.name.as_ref() } else { part }).collect();
    by_home.into_iter().chain([by_name]).find(|candidate| candidate != path && candidate.exists())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_of_root_is_matched_with_an_existing_one_of_the_caller() {
        let directory = tempfile::tempdir().unwrap();
        let at = |path: &str| directory.path().join(path);
        std::fs::create_dir_all(at("home/ada/app/data")).unwrap();
        let root = Account { name: "root".into(), home: at("root") };
        let caller = Account { name: "ada".into(), home: at("home/ada") };

        for (path, want) in [
            ("root/app/data", Some("home/ada/app/data")),
            ("home/root/app/data", Some("home/ada/app/data")),
            ("root/new", None),
            ("srv/app/data", None),
        ] {
            assert_eq!(counterpart(&at(path), &root, &caller), want.map(at), "{path}");
        }
    }
}
