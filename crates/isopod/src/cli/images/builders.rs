//! Takes images from Docker and Podman, through their commands.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, bail, ensure};
use host::process::find_program;
use image_transfer::Archive;
use nix::unistd::{Uid, User};

/// An image, and where it is.
pub struct Image {
    name: String,
    program: PathBuf,
    /// Whose images are meant, if not the caller's.
    owner: Option<User>,
}

/// Looks first among the images of the user who called sudo: without a daemon of root's, each user has their own.
pub fn find(name: &str) -> Result<Image> {
    let uid = std::env::var("SUDO_UID").ok().and_then(|uid| uid.parse().ok()).filter(|uid| *uid != 0);
    let caller = uid.and_then(|uid| User::from_uid(Uid::from_raw(uid)).ok().flatten());
    let mut failures = String::new();
    for program in ["docker", "podman"].into_iter().filter_map(find_program) {
        for owner in caller.clone().map(Some).into_iter().chain([None]) {
            let image = Image { name: name.to_owned(), program: program.clone(), owner };
            let why = match image.command(&["image", "inspect"], name).output() {
                Ok(output) if output.status.success() => return Ok(image),
                Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
                Err(error) => error.to_string(),
            };
            let owner = image.owner.map(|user| format!(", as {}", user.name)).unwrap_or_default();
            failures += &format!("\n  {}{owner}: {why}", program.display());
        }
    }
    ensure!(
        !failures.is_empty(),
        "neither docker nor podman is installed. For an archive, use isopod images import"
    );
    bail!("the image {name} was not found:{failures}")
}

/// Looks only among the images of this process's user, where its builds put them.
pub fn find_own(name: &str) -> Option<Image> {
    let programs = ["docker", "podman"].into_iter().filter_map(find_program);
    programs
        .map(|program| Image { name: name.to_owned(), program, owner: None })
        .find(|image| image.id().is_ok())
}

impl Image {
    fn id(&self) -> Result<String> {
        let output = self.command(&["image", "inspect", "--format={{.Id}}"], &self.name).output()?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
    }

    fn command(&self, words: &[&str], image: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.args(words).args(["--", image]).stdin(Stdio::null());
        if let Some(user) = &self.owner {
            command.uid(user.uid.as_raw()).gid(user.gid.as_raw()).current_dir("/");
            command.env("HOME", &user.dir).env("USER", &user.name).env("LOGNAME", &user.name);
            let runtime = PathBuf::from(format!("/run/user/{}", user.uid));
            command.envs(runtime.is_dir().then_some(("XDG_RUNTIME_DIR", runtime)));
        }
        command
    }

    /// A `tag` replaces the name under which the builder saves the image.
    pub fn save(&self, tag: Option<&str>) -> Result<Archive> {
        let shown = format!("{} save {}", self.program.display(), self.name);
        // For a name without a tag, Docker would save all images of the repository.
        let saved = if tag.is_some() { self.id()? } else { self.name.clone() };
        let mut child =
            self.command(&["save"], &saved).stdout(Stdio::piped()).spawn().with_context(|| shown.clone())?;
        let archive = Archive::from_stream(child.stdout.take().context("the archive's pipe")?, tag);
        let status = child.wait()?;
        let archive = archive.with_context(|| format!("read the output of {shown}"))?;
        ensure!(status.success(), "{shown} failed");
        Ok(archive)
    }
}
