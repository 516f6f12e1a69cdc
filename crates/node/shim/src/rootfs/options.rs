//! Mount options in the style of fstab, as snapshotters give them.

use std::path::{Path, PathBuf};

use nix::mount::MsFlags;

use crate::error::{Code, Result};

/// The option that sets a flag, and the one that clears it.
const FLAGS: [(&str, Option<&str>, MsFlags); 15] = [
    ("defaults", None, MsFlags::empty()),
    ("bind", None, MsFlags::MS_BIND),
    ("rbind", None, MsFlags::MS_BIND.union(MsFlags::MS_REC)),
    ("remount", None, MsFlags::MS_REMOUNT),
    ("dirsync", None, MsFlags::MS_DIRSYNC),
    ("ro", Some("rw"), MsFlags::MS_RDONLY),
    ("nosuid", Some("suid"), MsFlags::MS_NOSUID),
    ("nodev", Some("dev"), MsFlags::MS_NODEV),
    ("noexec", Some("exec"), MsFlags::MS_NOEXEC),
    ("sync", Some("async"), MsFlags::MS_SYNCHRONOUS),
    ("mand", Some("nomand"), MsFlags::MS_MANDLOCK),
    ("noatime", Some("atime"), MsFlags::MS_NOATIME),
    ("nodiratime", Some("diratime"), MsFlags::MS_NODIRATIME),
    ("relatime", Some("norelatime"), MsFlags::MS_RELATIME),
    ("strictatime", Some("nostrictatime"), MsFlags::MS_STRICTATIME),
];

pub struct MountOptions {
    pub flags: MsFlags,
    /// The options for the file system itself.
    data: Vec<String>,
    /// For users and for groups, each as `container:host:size,…`.
    pub id_maps: Option<(String, String)>,
}

impl MountOptions {
    pub fn parse(options: &[String]) -> Result<Self> {
        let mut flags = MsFlags::empty();
        let mut data = Vec::new();
        let mut users = None;
        let mut groups = None;

        for option in options {
            if let Some((set, _, flag)) =
                FLAGS.iter().find(|(set, clear, _)| set == option || *clear == Some(option))
            {
                flags.set(*flag, set == option);
            } else if let Some(map) = option.strip_prefix("uidmap=") {
                users = Some(map.to_owned());
            } else if let Some(map) = option.strip_prefix("gidmap=") {
                groups = Some(map.to_owned());
            } else if option.starts_with("X-containerd.") {
                return Err(
                    Code::InvalidArgument.error(format!("only containerd can apply the option {option}"))
                );
            } else {
                data.push(option.clone());
            }
        }

        if users.is_some() != groups.is_some() {
            return Err(Code::InvalidArgument.error("uidmap and gidmap must be given together"));
        }
        Ok(Self { flags, data, id_maps: users.zip(groups) })
    }

    pub fn data(&self) -> String {
        self.data.join(",")
    }

    /// Makes an overlay's lower directories relative to the directory that holds them all, and returns that.
    pub fn make_layers_relative(&mut self) -> Option<PathBuf> {
        let option = self.data.iter_mut().find(|option| option.starts_with("lowerdir="))?;
        let layers: Vec<&Path> = option.strip_prefix("lowerdir=")?.split(':').map(Path::new).collect();
        let holds_all =
            |parent: &&Path| layers.iter().all(|layer| layer != parent && layer.starts_with(parent));
        let parent = layers
            .first()?
            .ancestors()
            .find(holds_all)
            .filter(|parent| parent.parent().is_some())?
            .to_owned();

        let relative: Option<Vec<&str>> =
            layers.iter().map(|layer| layer.strip_prefix(&parent).ok()?.to_str()).collect();
        *option = format!("lowerdir={}", relative?.join(":"));
        Some(parent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(options: &str) -> Result<MountOptions> {
        MountOptions::parse(&options.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn flags_and_id_maps_are_kept_from_the_file_system() {
        let options = parse("ro nodev index=off rw uidmap=0:1:2 gidmap=0:3:4 volatile").unwrap();
        assert_eq!(options.flags, MsFlags::MS_NODEV);
        assert_eq!(options.data(), "index=off,volatile");
        assert_eq!(options.id_maps, Some(("0:1:2".into(), "0:3:4".into())));

        assert!(parse("uidmap=0:1:2").is_err());
        assert!(parse("X-containerd.mkdir.path=/a").is_err());
    }

    #[test]
    fn layers_are_shortened_at_a_directory_boundary() {
        for (layers, parent, relative) in [
            ("/s/12/fs:/s/1/fs", Some("/s"), "12/fs:1/fs"),
            ("/s/1/fs", Some("/s/1"), "fs"),
            ("/s/1/fs:/s/1", Some("/s"), "1/fs:1"),
            ("/a/fs:/b/fs", None, "/a/fs:/b/fs"),
        ] {
            let mut options = parse(&format!("lowerdir={layers}")).unwrap();
            assert_eq!(options.make_layers_relative(), parent.map(PathBuf::from));
            assert_eq!(options.data(), format!("lowerdir={relative}"));
        }
    }
}
