//! A template as one file: a tar archive of its directory, which begins with the description.
//!
//! GNU tar writes and reads it, because layers have device files and extended attributes. The file's suffix chooses
//! the compression.

use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{DESCRIPTION, Description, Held, Template, directory};
use crate::list;
use crate::programs::run;

/// The last member of an archive. tar takes an archive that is cut between two members for a whole one.
const END: &str = "end";

fn tar(action: &str, file: &Path) -> Command {
    let mut command = Command::new("tar");
    command.env_remove("TAR_OPTIONS").args([action, "--force-local", "--file"]).arg(file);
    command.args(["--numeric-owner", "--xattrs", "--xattrs-include=*"]);
    command
}

impl Template {
    /// Writes the template to `file`, which only its owner can read.
    pub fn export(&self, file: &Path) -> Result<()> {
        let name = file.file_name().context("the path names no file")?;
        let partial =
            std::path::absolute(file.with_file_name(format!(".{}.{}", std::process::id(), name.display())))?;
        let (_, last) = Held::create()?;
        fs::write(last.path.join(END), &self.description.id)?;

        let mut members = mounts::entries(&self.directory.path)?;
        members.sort_by_key(|member| !member.ends_with(DESCRIPTION));
        let mut command = tar("--create", &partial);
        command.args(["--auto-compress", "--sparse", "--directory"]).arg(&self.directory.path);
        command.args(members.iter().filter_map(|member| member.file_name()));
        command.arg("--directory").arg(&last.path).arg(END);

        let mut write = || {
            File::options().write(true).create_new(true).mode(0o600).open(&partial)?;
            run(&mut command)?;
            File::open(&partial)?.sync_all()?;
            anyhow::Ok(fs::rename(&partial, file)?)
        };
        let written = write().inspect_err(|_| drop(fs::remove_file(&partial)));
        mounts::remove_tree(&last.path)?;
        written.with_context(|| format!("write {}", file.display()))
    }

    /// Opens the template in `file`, and unpacks it unless this machine has it already.
    pub fn import(file: &Path) -> Result<Template> {
        unpack(file).with_context(|| format!("read the template {}", file.display()))
    }
}

fn unpack(file: &Path) -> Result<Template> {
    File::open(file)?;
    let text = run(tar("--extract", file).args(["--to-stdout", "--occurrence", DESCRIPTION]));
    let description = Description::parse(&text.context("it is no file of isopod template export")?)?;
    description.check_user()?;

    let id = description.id;
    let place = directory().join(&id);
    {
        let list = list::Lock::take()?;
        if place.exists() {
            return Template::with_id(&list, &id);
        }
    }

    let (_, unpacked) = Held::create()?;
    let extracted = run(tar("--extract", file).arg("--directory").arg(&unpacked.path)).and_then(|_| {
        ensure!(fs::remove_file(unpacked.path.join(END)).is_ok(), "it is cut short");
        Ok(nix::unistd::syncfs(File::open(&unpacked.path)?)?)
    });

    // Another process may have been faster.
    let template = extracted.and_then(|()| {
        let list = list::Lock::take()?;
        if !place.exists() {
            fs::rename(&unpacked.path, &place)?;
        }
        Template::with_id(&list, &id)
    });
    mounts::remove_tree(&unpacked.path)?;
    template
}
