//! What the pod's security settings and mounts forbid.

use pod_report::{File, User};

use super::Subject;
use super::files::path_in;
use super::output::DENIED;
use crate::answer::Step;
use crate::facts::Flow;
use crate::json::{Json, Read};
use crate::words::{base_name, says};

/// Operations, as errors name them, and the capability that each takes.
const CAPABILITIES: [(&[&str], &str); 8] = [
    (&["chown", "ownership"], "CHOWN"),
    (&["setgid", "setgroups", "set groups"], "SETGID"),
    (&["setuid", "switching to"], "SETUID"),
    (&["rtnetlink", "iptables", "siocs", "siocadd", "tunsetiff"], "NET_ADMIN"),
    (&["ping:", "raw socket"], "NET_RAW"),
    (&["mount:", "sethostname", "unshare"], "SYS_ADMIN"),
    (&["set date", "settime"], "SYS_TIME"),
    (&["bind:", "bind()", "listen "], "NET_BIND_SERVICE"),
];

const NOT_BY_DEFAULT: [&str; 3] = ["NET_ADMIN", "SYS_ADMIN", "SYS_TIME"];

pub fn read_only(subject: &Subject<'_>) -> Flow {
    for line in subject.output.saying(&["read-only file", "erofs"]) {
        if says(line, &["sysctl", "/proc/sys"]) {
            let text = format!(
                "Container {} sets a kernel parameter, but /proc/sys is read-only unless it is privileged.",
                subject.name()
            );
            return subject
                .flaw("capability", text)
                .fix("Use securityContext.sysctls, or set it on the node.")
                .end();
        }

        let Some(path) = path_in(subject, line) else { continue };
        let failure = format!("Container {} cannot write {path}", subject.name());
        let Some(mount) = subject.inputs.mount_at(path) else {
            if !subject.spec.flag("securityContext.readOnlyRootFilesystem") {
                continue;
            }
            let text =
                format!("{failure}: its root file system is set to read-only, and it has no volume there.");
            return subject.flaw("read-only-root", text).fix("Mount an emptyDir at that directory.").end();
        };

        let (state, fix) = if mount.is_projected() {
            ("is always read-only", "Write elsewhere. An init container can copy the files to an emptyDir.")
        } else if mount.is_read_only() {
            ("is mounted read-only", "Remove readOnly: true, or write elsewhere.")
        } else if subject.file(path)?.is_some_and(|file| file.is_read_only) {
            ("is read-only on the node", "Check the volume's options, and dmesg for disk errors.")
        } else {
            continue;
        };
        return subject
            .flaw("read-only-volume", format!("{failure}: {} {state}.", mount.title()))
            .fix(fix)
            .end();
    }
    Ok(())
}

pub fn denied(subject: &Subject<'_>) -> Flow {
    for line in subject.output.saying(DENIED) {
        capability(subject, line).map_or(Ok(()), Step::end)?;
        if let Some(path) = path_in(subject, line) {
            wrong_mode(subject, line, path)?;
            wrong_owner(subject, line, path, subject.file(path)?)?;
        } else if let Some(directory) = mount_in_relative_path(subject, line) {
            wrong_owner(subject, line, &directory.path, Some(directory.clone()))?;
        }
    }
    Ok(())
}

/// The bits for reading, writing and executing that a file's mode gives a user.
fn rights(user: &User, file: &File) -> u32 {
    let is_in_group = user.gid == file.group || user.additional_gids.contains(&file.group);
    match user.uid {
        0 => 0o7,
        uid if uid == file.owner => (file.mode >> 6) & 0o7,
        _ if is_in_group => (file.mode >> 3) & 0o7,
        _ => file.mode & 0o7,
    }
}

fn ownership(file: &File) -> String {
    format!("{} belongs to {}:{}, with the mode {:04o}.", file.path, file.owner, file.group, file.mode)
}

/// The user that the container runs as, if that is known and not root.
fn user(subject: &Subject<'_>) -> Option<i64> {
    let own = subject.spec.maybe_int("securityContext.runAsUser");
    let set = own.or(subject.pod.maybe_int("spec.securityContext.runAsUser"));
    let seen = subject.report.user.as_ref().map(|user| i64::from(user.uid));
    seen.or(set).or(subject.status.maybe_int("user.linux.uid")).filter(|user| *user != 0)
}

fn capability(subject: &Subject<'_>, line: &str) -> Option<Step> {
    let (_, needed) = CAPABILITIES.into_iter().find(|(operations, _)| says(line, operations))?;
    // A Unix socket is bound too, and takes access to its directory instead.
    if needed == "NET_BIND_SERVICE" && says(line, &["unix", ".sock"]) {
        return None;
    }

    let has = |names: Vec<&str>| {
        names.iter().any(|name| name.eq_ignore_ascii_case("all") || name.ends_with(needed))
    };
    let is_added = has(subject.spec.texts("securityContext.capabilities.add"))
        || subject.spec.flag("securityContext.privileged");
    let is_dropped = has(subject.spec.texts("securityContext.capabilities.drop"));
    let add = "Add it under securityContext.capabilities.add.";

    let (why, fix) = match user(subject) {
        Some(user) if needed == "NET_BIND_SERVICE" => {
            (format!("it runs as user {user}, not root"), "Listen on a port above 1023.")
        }
        Some(user) => {
            (format!("it runs as user {user}, not root"), "Leave that step out, or run it as root.")
        }
        None if is_added => return None,
        None if is_dropped => ("its settings drop it".to_owned(), add),
        None if NOT_BY_DEFAULT.contains(&needed) => ("containers do not get it by default".to_owned(), add),
        None => return None,
    };
    let text = format!("Container {} needs the capability {needed}, but {why}.", subject.name());
    Some(subject.flaw("capability", text).fix(fix))
}

/// A file from a ConfigMap or Secret whose mode does not allow what has failed.
fn wrong_mode(subject: &Subject<'_>, line: &str, path: &str) -> Flow {
    let Some((_, file)) = subject.inputs.files().into_iter().find(|(own, _)| own == path) else {
        return Ok(());
    };
    let (effect, mode) = match user(subject) {
        _ if file.mode & 0o111 == 0 && line.contains("exec") => ("it cannot be executed".to_owned(), "0755"),
        Some(user) if file.mode & 0o004 == 0 && !subject.pod.has("spec.securityContext.fsGroup") => {
            (format!("user {user} cannot read it"), "0444")
        }
        _ => return Ok(()),
    };

    let text = format!("{path}, from {}, has the mode {:04o}, so {effect}.", file.origin, file.mode);
    subject.flaw("file-mode", text).fix(format!("Set the volume's defaultMode to {mode}.")).end()
}

/// The mounted directory with whose name a path in the line begins, such as `/app/data` for `data/db`.
fn mount_in_relative_path<'s>(subject: &'s Subject<'_>, line: &str) -> Option<&'s File> {
    let (first, _) =
        line.split([' ', '\'', '"', '‘']).find_map(|word| word.trim_start_matches("./").split_once('/'))?;
    let mut mounted = subject.report.mounts.iter().flatten().filter_map(|mount| mount.file.as_ref());
    mounted.find(|file| base_name(&file.path) == first)
}

/// `seen` is what the node has at `path`.
fn wrong_owner(subject: &Subject<'_>, line: &str, path: &str, seen: Option<File>) -> Flow {
    let Some(user) = user(subject).filter(|_| !line.contains("exec")) else { return Ok(()) };

    // Only the owner may change a mode. Otherwise, a file that admits the user shows that the obstacle is elsewhere.
    let is_admitted = seen.as_ref().zip(subject.report.user.as_ref()).is_some_and(|(file, user)| {
        rights(user, file) & 0o6 == 0o6 && (file.owner == user.uid || !says(line, &["not permitted"]))
    });
    if is_admitted {
        return Ok(());
    }

    let mount = subject.inputs.mount_at(path);
    let fix = match mount {
        Some(mount) => way_to_access(user, seen.as_ref(), mount.is_read_only()),
        None => {
            "Mount a volume there, or set securityContext.runAsUser to the user that the image is made for."
                .to_owned()
        }
    };
    let place = mount.map_or("the image".to_owned(), |mount| mount.title());
    let text = format!(
        "Container {} runs as user {user}, who lacks full access to {path} in {place}.",
        subject.name()
    );
    subject.flaw("file-owner", text).with(seen.as_ref().map(ownership)).fix(fix).end()
}

/// Gives no command to paste: other programs, or the system itself, may depend on who owns the files.
fn way_to_access(user: i64, seen: Option<&File>, is_read_only: bool) -> String {
    let group_bits = if is_read_only { 0o040 } else { 0o060 };
    let setting = match seen {
        Some(file) if i64::from(file.owner) == user => {
            return "The user owns it already: check its mode, and those of the directories above it."
                .to_owned();
        }
        Some(file) if file.mode & group_bits == group_bits => {
            format!("add its group, {}, to securityContext.supplementalGroups.", file.group)
        }
        Some(file) => format!("set securityContext.runAsUser to its owner, {}.", file.owner),
        None => "set securityContext.runAsUser to its owner.".to_owned(),
    };

    match is_read_only {
        true => format!("To read it, {setting}"),
        false => format!(
            "If only this application uses the directory, give it to user {user} with chown. Otherwise, {setting}"
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_is_adapted_to_files_that_others_may_use() {
        for (owner, mode, is_read_only, want) in [
            (0, 0o640, true, "add its group, 4,"),
            (33, 0o640, false, "runAsUser to its owner, 33."),
            (0, 0o600, true, "runAsUser to its owner, 0."),
            (1000, 0o400, false, "check its mode"),
        ] {
            let file = File { owner, group: 4, mode, ..File::default() };
            let advice = way_to_access(1000, Some(&file), is_read_only);
            assert!(advice.contains(want), "{advice}");
        }
    }
}
