//! Loads the default AppArmor profile of containers, so that a node does not inherit the faults of its containerd's.
//!
//! containerd generates a profile only if none of that name is loaded. A loaded profile is replaced only if it is known
//! to come from Isopod or containerd, because its text compiles to the very bytes that the kernel has. Any other profile
//! is the administrator's, and stays. A replacement also applies to the containers that run.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use cri::ctr;

use super::{Containerd, find_program};
use crate::host::files;

/// The name by which containerd asks for its default profile.
const NAME: &str = "cri-containerd.apparmor.d";
const RULES: &str = include_str!("apparmor.profile");
const PARSER: &str = "apparmor_parser";
/// The directory, in containerd's root, with the text that was last loaded. By that text, a later release recognizes
/// its predecessor's profile.
const DIRECTORY: &str = "apparmor";
const HOST_PROFILES: &str = "/etc/apparmor.d";
/// It has a directory for each loaded profile.
const LOADED_PROFILES: &str = "/sys/kernel/security/apparmor/policy/profiles";
/// Pins the meaning of the rules. Without it, some kernels deny Unix sockets.
const ABI: &str = "abi/3.0";

impl Containerd {
    /// Call it once containerd answers, and before the first container. After a failure, containerd loads its own profile.
    pub(crate) async fn load_apparmor_profile(&self) {
        // Without the parser, containerd does not use AppArmor either.
        let Some(program) = find_program(PARSER).filter(|_| self.uses_apparmor()) else { return };
        let loader = Loader {
            parser: program,
            root: self.root.clone(),
            socket: self.socket(),
            host_profiles: HOST_PROFILES.into(),
            loaded_profiles: LOADED_PROFILES.into(),
        };

        if let Err(error) = files::blocking(move || loader.load()).await {
            tracing::warn!(
                error = format!("{error:#}"),
                "failed to load the AppArmor profile of containers, so their processes may be unable to signal each other"
            );
        }
    }
}

struct Loader {
    parser: PathBuf,
    /// containerd's root, which holds [`DIRECTORY`].
    root: PathBuf,
    socket: PathBuf,
    host_profiles: PathBuf,
    loaded_profiles: PathBuf,
}

impl Loader {
    fn load(&self) -> Result<()> {
        let directory = self.root.join(DIRECTORY);
        let (wanted, last) = (directory.join("wanted"), directory.join(NAME));
        let label = fs::read_to_string("/proc/self/attr/current").unwrap_or_default();
        atomic_file::replace(&wanted, text(self.host_profiles.join(ABI).exists(), &label).as_bytes())?;

        let mut action = "--add";
        if let Some(profile) = find_loaded(&self.loaded_profiles)? {
            // Some kernels do not keep these bytes.
            let loaded = fs::read(profile.join("raw_data")).ok();
            if self.compiles_to(&wanted, loaded.as_deref()) {
                return Ok(fs::rename(wanted, last)?);
            }
            let is_replaceable = !self.host_profiles.join(NAME).exists()
                && (self.compiles_to(&last, loaded.as_deref()) || self.is_containerds(loaded.as_deref()));
            if !is_replaceable {
                tracing::info!(profile = NAME, "containers use an AppArmor profile that Isopod did not load");
                return Ok(());
            }
            action = "--replace";
        }

        self.parse(action, &wanted)?;
        tracing::info!(profile = NAME, "loaded the AppArmor profile of containers");
        Ok(fs::rename(wanted, last)?)
    }

    /// Runs the parser on a file, and returns its output.
    fn parse(&self, action: &str, file: &Path) -> Result<Vec<u8>> {
        let output = Command::new(&self.parser).args(["--skip-cache", action]).arg(file).output();
        let output = output.with_context(|| format!("running {PARSER}"))?;
        ensure!(output.status.success(), "{PARSER}: {}", String::from_utf8_lossy(&output.stderr).trim());
        Ok(output.stdout)
    }

    fn compiles_to(&self, file: &Path, loaded: Option<&[u8]>) -> bool {
        file.exists() && self.parse("--stdout", file).is_ok_and(|compiled| Some(&compiled[..]) == loaded)
    }

    /// Whether containerd has generated the loaded profile.
    fn is_containerds(&self, loaded: Option<&[u8]>) -> bool {
        let scratch = self.root.join(DIRECTORY).join("generated");
        let generated = self.generate_containerds(&scratch);
        let is_same = generated
            .inspect_err(|error| {
                tracing::warn!(error = format!("{error:#}"), "failed to get containerd's AppArmor profile")
            })
            .is_ok_and(|file| self.compiles_to(&file, loaded));

        let _ = fs::remove_dir_all(scratch);
        is_same
    }

    /// Writes containerd's profile to a file in `scratch`.
    ///
    /// No command prints that text. But `ctr` generates it for a new container whose profile is not loaded, and hands it
    /// to the parser. A stand-in for the parser keeps the text and fails, so that no container is created.
    fn generate_containerds(&self, scratch: &Path) -> Result<PathBuf> {
        const UNLOADED_NAME: &str = "isopod-never-loaded";
        let stand_in = scratch.join(PARSER);
        atomic_file::replace(
            &stand_in,
            b"#!/bin/sh\nfor last; do :; done\ncp \"$last\" \"$0.input\"\nexit 1\n",
        )?;
        fs::set_permissions(&stand_in, fs::Permissions::from_mode(0o700))?;

        let output = ctr::command(&self.socket)
            .args(["--timeout", "60s", "containers", "create", "--rootfs"])
            .args(["--apparmor-default-profile", UNLOADED_NAME, "/nonexistent", UNLOADED_NAME])
            .env("PATH", format!("{}:{}", scratch.display(), super::search_path()))
            .output()
            .context("running ctr")?;

        let file = stand_in.with_extension("input");
        let text = fs::read_to_string(&file).with_context(|| {
            format!("ctr made no profile: {}", String::from_utf8_lossy(&output.stderr).trim())
        })?;
        fs::write(&file, text.replace(UNLOADED_NAME, NAME))?;
        Ok(file)
    }
}

/// The profile for a node whose processes have this label, such as `unconfined` or `name (enforce)`.
fn text(has_abi: bool, label: &str) -> String {
    let abi = if has_abi { format!("abi <{ABI}>,\n") } else { String::new() };
    let name = label.split(" (").next().map(str::trim).filter(|name| !name.is_empty());
    format!("{abi}@{{node_label}} = \"{}\"\n\n{RULES}", name.unwrap_or("unconfined"))
}

/// The directory of the loaded profile. The kernel ends its name with a number.
fn find_loaded(profiles: &Path) -> Result<Option<PathBuf>> {
    let all = mounts::entries(profiles).map_err(atomic_file::at(profiles))?;
    Ok(all.into_iter().find(|profile| profile.file_stem().is_some_and(|stem| stem == NAME)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_profile_names_the_abi_if_it_is_installed_and_the_nodes_label() {
        for (has_abi, label, beginning) in [
            (true, "unconfined\n", "abi <abi/3.0>,\n@{node_label} = \"unconfined\"\n"),
            (false, "my node (enforce)\n", "@{node_label} = \"my node\"\n"),
            (false, "", "@{node_label} = \"unconfined\"\n"),
        ] {
            assert!(text(has_abi, label).starts_with(beginning), "{label}");
        }
    }

    #[test]
    fn a_profile_with_a_longer_name_is_not_taken_for_the_default_one() {
        let profiles = tempfile::tempdir().unwrap();
        fs::create_dir(profiles.path().join(format!("{NAME}.mine.7"))).unwrap();
        assert_eq!(find_loaded(profiles.path()).unwrap(), None);

        let default = profiles.path().join(format!("{NAME}.103"));
        fs::create_dir(&default).unwrap();
        assert_eq!(find_loaded(profiles.path()).unwrap(), Some(default));
    }

    /// The text that Isopod 0.7.0 loads on a host that has the ABI's file.
    const RELEASED: &str = include_str!("../../../released/apparmor/cri-containerd.apparmor.d");
    const LAST_TEXT: &str = "root/apparmor/cri-containerd.apparmor.d";
    const IN_KERNEL: &str = "loaded/cri-containerd.apparmor.d.1/raw_data";

    /// A host in a temporary directory, without the ABI's file. Its stand-in for the parser compiles a file to the
    /// file's own text, and logs each change to the kernel.
    struct Host(tempfile::TempDir);

    impl Host {
        fn with_files(files: &[(&str, &str)]) -> Host {
            let parser = format!(
                r#"#!/bin/sh
                cd "$(dirname "$0")"
                if [ "$2" = --stdout ]; then exec cat "$3"; fi
                echo "$2" >>changes
                install -D "$3" {IN_KERNEL}"#
            );

            let directory = tempfile::tempdir().unwrap();
            for (path, content) in [(PARSER, parser.as_str()), ("changes", "")].iter().chain(files) {
                let path = directory.path().join(path);
                fs::create_dir_all(path.parent().unwrap()).unwrap();
                fs::write(&path, content).unwrap();
                fs::set_permissions(&path, fs::Permissions::from_mode(0o700)).unwrap();
            }
            Host(directory)
        }

        fn loader(&self) -> Loader {
            let path = |name: &str| self.0.path().join(name);
            Loader {
                parser: path(PARSER),
                root: path("root"),
                socket: path("socket"),
                host_profiles: path("host"),
                loaded_profiles: path("loaded"),
            }
        }

        fn read(&self, path: &str) -> String {
            fs::read_to_string(self.0.path().join(path)).unwrap()
        }
    }

    #[test]
    fn the_profile_is_added_once() {
        let host = Host::with_files(&[("loaded/another.0/raw_data", "")]);

        host.loader().load().unwrap();
        host.loader().load().unwrap();

        assert_eq!(host.read("changes"), "--add\n");
        assert!(host.read(IN_KERNEL).ends_with(RULES));
    }

    #[test]
    fn a_profile_that_was_loaded_from_the_released_text_is_replaced() {
        let host = Host::with_files(&[(LAST_TEXT, RELEASED), (IN_KERNEL, RELEASED)]);

        host.loader().load().unwrap();

        assert_eq!(host.read("changes"), "--replace\n");
        assert_ne!(host.read(IN_KERNEL), RELEASED);
        assert_eq!(host.read(LAST_TEXT), host.read(IN_KERNEL));
    }

    #[test]
    fn a_profile_that_the_host_installs_is_kept() {
        let installed = "host/cri-containerd.apparmor.d";
        let host = Host::with_files(&[(LAST_TEXT, RELEASED), (IN_KERNEL, RELEASED), (installed, RELEASED)]);

        host.loader().load().unwrap();

        assert_eq!(host.read("changes"), "");
    }

    #[test]
    fn a_text_identifies_only_the_profile_that_it_compiles_to() {
        let host = Host::with_files(&[(LAST_TEXT, RELEASED)]);
        let (loader, last) = (host.loader(), host.0.path().join(LAST_TEXT));

        assert!(loader.compiles_to(&last, Some(RELEASED.as_bytes())));
        assert!(!loader.compiles_to(&last, Some("an administrator's profile".as_bytes())));
        assert!(!loader.compiles_to(&last, None));
    }
}
