//! Files that are not where the container looks for them.

use super::Subject;
use super::output::{MISSING, paths};
use crate::facts::Flow;
use crate::inputs::{self, Mount, below, volume_title};
use crate::json::Read;
use crate::words::{base_name, list};

/// The path that a complaint is about. A shell puts its own name, or its script's, first.
pub fn path_in<'l>(subject: &Subject<'_>, line: &'l str) -> Option<&'l str> {
    let line = line.split_once(": line ").or(line.split_once("sh: ")).map_or(line, |(_, rest)| rest);
    // The paths of requests are not those of files.
    let path = paths(line).into_iter().rfind(|path| {
        !["GET", "POST", "HEAD"].iter().any(|method| line.contains(&format!("{method} {path}")))
    });
    path.filter(|path| subject.inputs.redact(path) == *path)
}

fn file_names(mount: &Mount<'_>) -> String {
    list(mount.files.iter().flatten().map(|file| &file.path))
}

pub fn wrong_sub_path(subject: &Subject<'_>) -> Flow {
    subject.inputs.mounts.iter().try_for_each(|mount| has_sub_path(subject, mount))
}

fn has_sub_path(subject: &Subject<'_>, mount: &Mount<'_>) -> Flow {
    if mount.files.as_ref().is_none_or(Vec::is_empty) || !mount.visible().is_empty() {
        return Ok(());
    }

    let text = format!(
        "The subPath {} is not in {}, so {} is an empty directory. The volume has {}.",
        mount.sub_path(),
        mount.title(),
        mount.path(),
        file_names(mount)
    );
    subject.flaw("wrong-sub-path", text).fix("Correct the subPath.").end()
}

/// A directory that is mounted where the program reads a file.
pub fn wrong_type(subject: &Subject<'_>) -> Flow {
    for line in subject.output.saying(&["is a directory", "eisdir"]) {
        if let Some(mount) = subject.inputs.mounts.iter().find(|mount| paths(line).contains(&mount.path())) {
            has_sub_path(subject, mount)?;

            let text =
                format!("{} is a directory, not a file: {} is mounted there.", mount.path(), mount.title());
            let fix = match mount.is_projected() {
                true => "Add subPath with the key's name, or mount the volume at the directory above.",
                false => {
                    "Put the file in place of that directory. A source that does not exist is created as a directory."
                }
            };
            return subject.flaw("mount-is-directory", text).fix(fix).end();
        }
    }
    Ok(())
}

pub fn missing(subject: &Subject<'_>) -> Flow {
    // A running server also logs the files that its visitors ask for in vain.
    if !matches!(subject.symptom, "crash" | "exits" | "command-not-found") {
        return Ok(());
    }

    for path in subject.output.saying(MISSING).into_iter().filter_map(|line| path_in(subject, line)) {
        let nearest = subject.file(path)?;
        let exists = nearest.as_ref().is_some_and(|file| file.path == path)
            || subject.inputs.mounts.iter().any(|mount| below(mount.path(), path).is_some())
            || subject.inputs.files().iter().any(|(own, _)| below(own, path).is_some());
        if exists {
            continue;
        }

        misplaced(subject, path)?;
        // Without a start there is no log, but the runtime has looked for the file.
        let is_seen = nearest.is_some() || subject.symptom == "command-not-found";
        if let Some(mount) = subject.inputs.mount_at(path).filter(|mount| is_seen || mount.files.is_some()) {
            let text = format!(
                "{path} is not in {}, which is mounted at {} and hides whatever the image has there.",
                mount.title(),
                mount.path()
            );
            return subject
                .flaw("hidden-by-volume", text)
                .with(mount.files.is_some().then(|| format!("Its files: {}.", file_names(mount))))
                .fix("Correct the name, or put the file in the volume. To keep the image's files, mount it elsewhere.")
                .end();
        }
    }
    Ok(())
}

/// Ends the chain if a ConfigMap or Secret of the pod has the missing file, but not at that path.
fn misplaced(subject: &Subject<'_>, path: &str) -> Flow {
    let search = format!("Container {} looks for {path}", subject.name());
    if let Some((own, file)) =
        subject.inputs.files().iter().find(|(own, _)| base_name(own) == base_name(path))
    {
        let text = format!("{search}, but that file of {} is mounted at {own}.", file.origin);
        return subject.flaw("wrong-mount-path", text).fix("Mount it where the program looks for it.").end();
    }

    for volume in subject.pod.list("spec.volumes") {
        let files = inputs::files(subject.chain.facts, subject.pod, volume)?;
        let is_mounted = subject.inputs.mounts.iter().any(|mount| mount.volume == volume);
        if !is_mounted && files.iter().flatten().any(|file| file.path == base_name(path)) {
            let text = format!("{search}, but does not mount {}, which has that file.", volume_title(volume));
            return subject
                .flaw("volume-not-mounted", text)
                .fix("Add it to the container's volumeMounts.")
                .end();
        }
    }
    Ok(())
}
