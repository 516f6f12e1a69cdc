//! The mount table of this process. An unreadable table is an error, never "not mounted": callers format, mount over
//! or delete what they take to be unmounted.

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use nix::fcntl::{OFlag, OpenHow, ResolveFlag, open, openat2};
use nix::sys::stat::Mode;

const MOUNTINFO: &str = "/proc/self/mountinfo";

/// Bytes, because mount points need not be UTF-8.
pub struct MountTable(pub Vec<u8>);

/// A line of the table.
pub struct Mount<'a> {
    /// `major:minor`.
    pub device: &'a [u8],
    root: &'a [u8],
    pub point: PathBuf,
    pub fs_type: &'a [u8],
    source: &'a [u8],
    super_options: &'a [u8],
}

impl MountTable {
    pub fn read() -> io::Result<MountTable> {
        MountTable::read_from(Path::new(MOUNTINFO))
    }

    fn read_from(file: &Path) -> io::Result<MountTable> {
        let describe = |e: io::Error| io::Error::other(format!("read {}: {e}", file.display()));
        std::fs::read(file).map(MountTable).map_err(describe)
    }

    pub fn mounts(&self) -> impl Iterator<Item = Mount<'_>> {
        self.0.split(|b| *b == b'\n').filter_map(Mount::parse)
    }

    pub fn is_mount_point(&self, path: &Path) -> bool {
        let path = as_mounted(path);
        self.mounts().any(|mount| mount.point == path)
    }

    /// The mount points that show the same directory as the mount at `path`; none if there is no such mount.
    pub fn points_like(&self, path: &Path) -> Vec<PathBuf> {
        let path = as_mounted(path);
        let Some(own) = self.mounts().filter(|mount| mount.point == path).last() else { return Vec::new() };
        self.mounts()
            .filter(|mount| (mount.device, mount.root) == (own.device, own.root))
            .map(|mount| mount.point)
            .collect()
    }

    /// A mount point that shows a directory called `name`, or something in it.
    pub fn point_showing(&self, name: &str) -> Option<PathBuf> {
        let shows = |mount: &Mount<'_>| mount.root().iter().any(|part| part == name);
        self.mounts().find(shows).map(|mount| mount.point)
    }

    /// The `major:minor` of the file system that holds `path`.
    pub fn device_of(&self, path: &Path) -> Option<&[u8]> {
        self.holding(&path.canonicalize().ok()?).map(|mount| mount.device)
    }

    /// Whether the file system at `path` stores SELinux labels. The runtime fails to relabel any other.
    pub fn has_labels(&self, path: &Path) -> bool {
        self.holding(&as_mounted(path)).is_some_and(|mount| mount.has_super_option("seclabel"))
    }

    fn holding(&self, resolved: &Path) -> Option<Mount<'_>> {
        let above = self.mounts().filter(|mount| resolved.starts_with(&mount.point));
        above.max_by_key(|mount| mount.point.as_os_str().len())
    }

    pub fn points_below(&self, dir: &Path) -> Vec<PathBuf> {
        let dir = &dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
        self.mounts().map(|mount| mount.point).filter(|point| point.starts_with(dir)).collect()
    }
}

impl Mount<'_> {
    fn parse(line: &[u8]) -> Option<Mount<'_>> {
        let mut fields = line.split(|b| *b == b' ');
        let (device, root, point) = (fields.nth(2)?, fields.next()?, unescape(fields.next()?).into());
        // A dash ends the optional fields, and the file system type follows it.
        let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
        let [fs_type, source, super_options] = [(); 3].map(|()| rest.next().unwrap_or_default());
        Some(Mount { device, root, point, fs_type, source, super_options })
    }

    /// The directory of the file system that is shown.
    pub fn root(&self) -> PathBuf {
        unescape(self.root).into()
    }

    pub fn source(&self) -> OsString {
        unescape(self.source)
    }

    pub fn has_super_option(&self, name: &str) -> bool {
        self.super_options.split(|b| *b == b',').any(|option| option == name.as_bytes())
    }
}

/// The table escapes whitespace and backslashes as three octal digits.
fn unescape(bytes: &[u8]) -> OsString {
    let mut out = Vec::with_capacity(bytes.len());
    let mut i = 0;
    while i < bytes.len() {
        let octal = (bytes[i] == b'\\')
            .then(|| u8::from_str_radix(std::str::from_utf8(bytes.get(i + 1..i + 4)?).ok()?, 8).ok())
            .flatten();
        out.push(octal.unwrap_or(bytes[i]));
        i += if octal.is_some() { 4 } else { 1 };
    }
    OsString::from_vec(out)
}

/// Asks the kernel about this one path where it can: the table grows with every pod, and each start of a pod asks.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    match open_within_parents_mount(path) {
        Ok(()) | Err(Errno::ENOENT) => Ok(false),
        Err(Errno::EXDEV) => Ok(true),
        Err(_) => Ok(MountTable::read()?.is_mount_point(path)),
    }
}

/// Fails at a mount point without entering its file system, which may be dead.
fn open_within_parents_mount(path: &Path) -> nix::Result<()> {
    let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::EINVAL)?;
    let flags = OFlag::O_PATH | OFlag::O_CLOEXEC;
    let parent = open(&Path::new(".").join(parent), flags, Mode::empty())?;
    let how = OpenHow::new().flags(flags | OFlag::O_NOFOLLOW).resolve(ResolveFlag::RESOLVE_NO_XDEV);
    openat2(&parent, name, how).map(drop)
}

/// The mount points at or below a directory.
pub fn mount_points_below(dir: &Path) -> io::Result<Vec<PathBuf>> {
    Ok(MountTable::read()?.points_below(dir))
}

/// A path as in the mount table. Resolves only the parent, because the path itself may be a dead mount.
pub fn as_mounted(path: &Path) -> PathBuf {
    let resolved = || Some(path.parent()?.canonicalize().ok()?.join(path.file_name()?));
    resolved().unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_and_the_table_agree_on_mount_points() {
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/", directory.path().join("link")).unwrap();
        let table = MountTable::read().unwrap();
        for (path, want) in
            [("/", true), ("link/proc", true), ("link", false), ("", false), ("no/such", false)]
        {
            let path = directory.path().join(path);
            assert_eq!(
                (is_mount_point(&path).unwrap(), table.is_mount_point(&path)),
                (want, want),
                "{path:?}"
            );
        }
    }

    #[test]
    fn a_bind_mount_is_found_by_a_directory_of_its_source() {
        let table = MountTable("1 2 8:1 /volumes/pvc-12/part /pod rw - ext4 /dev/sda rw".into());
        assert_eq!(table.point_showing("pvc-12"), Some("/pod".into()));
        assert_eq!(table.point_showing("pvc-1"), None);
    }

    #[test]
    fn reads_escaped_mount_points() {
        for (escaped, want) in [("/a", "/a"), (r"/a\040b", "/a b"), (r"/a\134", r"/a\"), (r"/a\9", r"/a\9")] {
            assert_eq!(unescape(escaped.as_bytes()), want);
        }
    }

    #[test]
    fn mount_points_need_not_be_utf8() {
        let point = Mount::parse(b"1 2 0:3 / /a\xff\\040b rw").unwrap().point;
        assert_eq!(point.into_os_string().into_vec(), b"/a\xff b");
    }

    #[test]
    fn the_mount_table_must_be_readable_but_need_not_be_utf8() {
        let directory = tempfile::tempdir().unwrap();
        let table = directory.path().join("mountinfo");
        let is_mounted = |path: &[u8]| {
            MountTable::read_from(&table)
                .map(|table| table.is_mount_point(Path::new(&OsString::from_vec(path.into()))))
        };
        assert!(is_mounted(b"/b").is_err());
        std::fs::write(&table, b"1 2 0:3 / /a\xff rw - tmpfs t rw\n4 2 0:5 / /b rw - tmpfs t rw\n").unwrap();
        assert!(is_mounted(b"/a\xff").unwrap() && is_mounted(b"/b").unwrap());
        assert!(!is_mounted(b"/c").unwrap());
    }

    #[test]
    fn mounts_are_alike_if_they_show_one_directory_of_one_device() {
        let table =
            MountTable("1 0 8:1 / / rw\n2 1 8:1 /v /a rw\n3 1 8:1 /v /b rw\n4 1 8:2 /v /c rw\n".into());
        assert_eq!(table.points_like(Path::new("/a")), ["/a", "/b"].map(PathBuf::from));
        assert!(table.points_like(Path::new("/d")).is_empty());
    }
}
