//! Makes the pod helper, or else this program, available as CNI plugins in a directory that other programs may share.
//!
//! Each plugin is a relative link to a one-line script in `.isopod/`, whose interpreter is that program. A link to the
//! program itself would dangle in a container that has mounted only the directory, where Multus looks for plugins.

use std::fs;
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::Context;
use cni::{LAUNCHER_FLAG, PLUGINS, STATE_LINK};
use nix::sys::statvfs::{FsFlags, statvfs};

use crate::config::Config;

const DIRECTORY: &str = ".isopod";
/// The kernel reads no more of a script's first line.
const LINE_MAX: usize = 255;

/// Installs all plugins. Third-party plugins with the same name are left in place.
pub fn install(config: &Config) -> anyhow::Result<()> {
    let binary = binary(config)?;
    let scripts = config.cni_bin_dir.join(DIRECTORY);
    fs::create_dir_all(&scripts).with_context(|| format!("creating {}", scripts.display()))?;
    set_link(&config.cni_bin_dir.join(STATE_LINK), &config.cni_state_dir.join("flannel"))?;
    let is_noexec = statvfs(&scripts).is_ok_and(|found| found.flags().contains(FsFlags::ST_NOEXEC));

    for plugin in PLUGINS {
        let link = config.cni_bin_dir.join(plugin);
        if is_third_party(config, plugin) {
            continue;
        }
        let Some(line) = script_for(&binary).filter(|_| !is_noexec) else {
            set_link(&link, &binary)?;
            continue;
        };

        let script = scripts.join(plugin);
        if !fs::read(&script).is_ok_and(|present| present == line.as_bytes()) {
            atomic_file::write(&script, line, 0o755)
                .with_context(|| format!("writing {}", script.display()))?;
        }
        set_link(&link, &Path::new(DIRECTORY).join(plugin))?;
    }
    Ok(())
}

/// Removes the links and scripts that [`install`] made, and links that lead straight to Isopod's program.
pub fn remove(config: &Config) -> anyhow::Result<()> {
    let binary = binary(config)?;
    let scripts = config.cni_bin_dir.join(DIRECTORY);
    for plugin in PLUGINS {
        for path in [config.cni_bin_dir.join(plugin), scripts.join(plugin)] {
            if is_own(&path, &binary) {
                fs::remove_file(&path).with_context(|| format!("removing {}", path.display()))?;
            }
        }
    }

    let _ = fs::remove_file(config.cni_bin_dir.join(STATE_LINK));
    // It stays if somebody has copied another plugin through one of the links.
    let _ = fs::remove_dir(scripts);
    Ok(())
}

/// Whether [`install`] made this entry of the plugin directory.
pub fn is_own_entry(config: &Config, entry: &Path) -> bool {
    entry.ends_with(DIRECTORY) || binary(config).is_ok_and(|binary| is_own(entry, &binary))
}

/// Whether another program has installed a plugin of this name.
pub(crate) fn is_third_party(config: &Config, plugin: &str) -> bool {
    let path = config.cni_bin_dir.join(plugin);
    path.exists() && !is_own_entry(config, &path)
}

fn is_own(plugin: &Path, binary: &Path) -> bool {
    let is_isopod = |target: PathBuf| {
        target == binary || target.file_name().is_some_and(|name| name.to_string_lossy().contains("isopod"))
    };
    fs::read_link(plugin).is_ok_and(is_isopod) || is_launcher(plugin).unwrap_or(false)
}

fn is_launcher(path: &Path) -> io::Result<bool> {
    if !path.is_file() {
        return Ok(false);
    }
    let mut text = String::new();
    fs::File::open(path)?.take(LINE_MAX as u64).read_to_string(&mut text)?;
    Ok(text.starts_with("#!") && text.trim_end().ends_with(LAUNCHER_FLAG))
}

/// `None` if a script cannot name this path as its interpreter.
fn script_for(binary: &Path) -> Option<String> {
    let path = binary.to_str().filter(|path| !path.contains(char::is_whitespace))?;
    Some(format!("#!{path} {LAUNCHER_FLAG}\n")).filter(|line| line.len() <= LINE_MAX)
}

fn set_link(link: &Path, target: &Path) -> anyhow::Result<()> {
    if fs::read_link(link).is_ok_and(|present| present == target) {
        return Ok(());
    }

    let temporary = link.with_extension("isopod-new");
    let cleared = match fs::remove_file(&temporary) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    };
    cleared
        .and_then(|()| std::os::unix::fs::symlink(target, &temporary))
        .and_then(|()| fs::rename(&temporary, link))
        .with_context(|| format!("linking {}", link.display()))
}

fn binary(config: &Config) -> anyhow::Result<PathBuf> {
    if let Some(path) = &config.plugin_binary {
        return Ok(path.clone());
    }
    let running = std::env::current_exe().context("finding the running executable")?;
    // The kernel adds this once a package manager has replaced the file.
    let replaced = running.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from);
    Ok(replaced.unwrap_or(running))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::testing::config_in;

    #[test]
    fn plugins_are_found_where_only_their_directory_is_mounted() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { plugin_binary: Some("/nowhere/isopod".into()), ..config_in(dir.path()) };
        let older = dir.path().join("isopod-0.2.0");
        fs::write(&older, "an older release").unwrap();
        fs::create_dir(&config.cni_bin_dir).unwrap();
        symlink(older, config.cni_bin_dir.join("flannel")).unwrap();

        install(&config).unwrap();
        let mounted = dir.path().join("mounted");
        fs::rename(&config.cni_bin_dir, &mounted).unwrap();
        for plugin in PLUGINS {
            assert_eq!(fs::read_to_string(mounted.join(plugin)).unwrap(), "#!/nowhere/isopod --cni-plugin\n");
        }
    }

    #[test]
    fn other_programs_plugins_are_neither_replaced_nor_removed() {
        let dir = tempfile::tempdir().unwrap();
        let config = config_in(dir.path());
        let plugin = |name: &str| config.cni_bin_dir.join(name);
        fs::create_dir(&config.cni_bin_dir).unwrap();
        fs::write(plugin("bridge"), "theirs").unwrap();
        symlink("bridge", plugin("loopback")).unwrap();
        install(&config).unwrap();
        // As cp does it, through the link.
        fs::write(plugin("portmap"), "theirs").unwrap();

        install(&config).unwrap();
        remove(&config).unwrap();
        for name in ["bridge", "loopback", "portmap"] {
            assert_eq!(fs::read_to_string(plugin(name)).unwrap(), "theirs");
        }
        assert!(!plugin("flannel").is_symlink());
    }

    #[test]
    fn plugins_run_from_a_directory_that_is_mounted_noexec() {
        if !testkit::netns::privileged() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let config = Config { plugin_binary: Some("/bin/true".into()), ..config_in(dir.path()) };
        let node = testkit::netns::Namespace::new();
        node.run(|| nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNS).unwrap());
        node.sh(&format!("mount --make-rprivate /; mount -t tmpfs -o noexec tmpfs {:?}", dir.path()));

        node.run(move || {
            install(&config).unwrap();
            assert!(
                std::process::Command::new(config.cni_bin_dir.join("flannel")).status().unwrap().success()
            );
        });
    }

    #[test]
    fn a_program_with_a_space_in_its_path_is_linked_directly() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config { plugin_binary: Some("/my tools/isopod".into()), ..config_in(dir.path()) };
        install(&config).unwrap();
        assert_eq!(fs::read_link(config.cni_bin_dir.join("flannel")).ok(), config.plugin_binary);
    }
}
