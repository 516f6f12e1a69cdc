//! File systems on disks: blank disks are formatted, mounted once on the node, and bind-mounted into pods.

use std::io;
use std::path::Path;
use std::time::Duration;

use nix::mount::{MntFlags, MsFlags};
use nix::sys::statvfs::{FsFlags, statvfs};
use tracing::Instrument;

use super::mounter::Mounter;
use crate::host::locks::Locks;

/// Generous, because large disks are slow.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
/// The exit code of `blkid` for a disk with nothing on it that it knows.
const EMPTY: i32 = 2;
/// The exit code of `fsck` for errors that it has left.
const DAMAGED: i32 = 4;
const DEFAULT_TYPE: &str = "ext4";

/// By device, held while it is formatted or checked.
static PREPARING: Locks = Locks::new();

/// Why a program of the host, or a mount, failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{0} did not answer in time")]
    Timeout(String),
    #[error("{program} failed with exit code {code}: {output}")]
    Exited { program: String, code: i32, output: String },
    #[error("{0:?} is not a type of file system")]
    InvalidType(String),
    #[error("'fsck' found errors on device {device} but could not correct them: {output}")]
    Damaged { device: String, output: String },
    #[error("resize of format {format} is not supported for device {device}")]
    CannotGrow { format: String, device: String },
    #[error("mount {}: {error}", path.display())]
    Mount { path: std::path::PathBuf, error: nix::Error },
    #[error("unmount {}: {error}", path.display())]
    Unmount { path: std::path::PathBuf, error: nix::Error },
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The exit code and the output.
pub async fn run(mounter: &Mounter, program: &Path, arguments: &[&str]) -> Result<(i32, String), Error> {
    let ended = tokio::time::timeout(COMMAND_TIMEOUT, run_to_end(mounter, program, arguments)).await;
    Ok(ended.map_err(|_| Error::Timeout(program.display().to_string()))??)
}

async fn run_to_end(mounter: &Mounter, program: &Path, arguments: &[&str]) -> io::Result<(i32, String)> {
    let output = mounter.run(program, arguments).await.map_err(atomic_file::at(program))?;
    let said = [output.stdout, output.stderr].concat();
    Ok((output.status.code().unwrap_or(-1), String::from_utf8_lossy(&said).trim().to_owned()))
}

/// As [`run`]; any exit code but 0 and those `accepted` is an error.
pub async fn succeed(
    mounter: &Mounter,
    program: &Path,
    arguments: &[&str],
    accepted: &[i32],
) -> Result<String, Error> {
    let (code, said) = run(mounter, program, arguments).await?;
    match code == 0 || accepted.contains(&code) {
        true => Ok(said),
        false => Err(Error::Exited { program: program.display().to_string(), code, output: said }),
    }
}

/// Whether a disk has neither a file system nor partitions.
async fn is_empty(mounter: &Mounter, device: &str) -> Result<bool, Error> {
    let probe = ["-p", "-o", "export", "-s", "TYPE", "-s", "PTTYPE", device];
    match run(mounter, Path::new("blkid"), &probe).await? {
        // It has the same code for a disk that it cannot read, but then says so.
        (EMPTY, said) if said.is_empty() => Ok(true),
        // It succeeds for a blank partition too, whose entry it finds in the disk's table.
        (0, said) => Ok(said.is_empty()),
        (code, output) => Err(Error::Exited { program: format!("blkid {device}"), code, output }),
    }
}

/// Formats a blank disk, and checks any other. Either may take long and must not be cut short, so it goes on if the
/// pod ends meanwhile; the next pod waits for it.
async fn prepare(mounter: &Mounter, device: &Path, fs_type: &str) -> Result<(), Error> {
    let (mounter, device, fs_type) = (mounter.clone(), device.display().to_string(), fs_type.to_owned());
    let guard = PREPARING.lock(&device).await;
    let work = async move {
        let _guard = guard;
        match is_empty(&mounter, &device).await? {
            true => format(&mounter, &device, &fs_type).await,
            false => check(&mounter, &device).await,
        }
    };
    erased::spawn(work.in_current_span()).await.map_err(io::Error::other)?
}

/// Whether a disk is being formatted or checked, perhaps for a pod that has ended.
pub fn is_being_prepared(device: &Path) -> bool {
    PREPARING.try_lock(&device.display().to_string()).is_none()
}

async fn format(mounter: &Mounter, device: &str, fs_type: &str) -> Result<(), Error> {
    tracing::info!(device, fs_type, "formatting a blank disk");
    let options: &[&str] = match fs_type {
        // No blocks are reserved for root: the whole disk is the pod's.
        "ext2" | "ext3" | "ext4" => &["-F", "-m0"],
        "xfs" => &["-f"],
        _ => &[],
    };
    let program = format!("mkfs.{fs_type}");
    match run_to_end(mounter, Path::new(&program), &[options, &[device]].concat()).await? {
        (0, _) => Ok(()),
        (code, output) => Err(Error::Exited { program, code, output }),
    }
}

/// Repairs what is safe to repair. Writing to a file system with other damage would spread it.
async fn check(mounter: &Mounter, device: &str) -> Result<(), Error> {
    match run_to_end(mounter, Path::new("fsck"), &["-a", device]).await {
        Ok((0, _)) => {}
        Ok((DAMAGED, output)) => return Err(Error::Damaged { device: device.to_owned(), output }),
        Ok((code, output)) => {
            tracing::warn!(device, code, output, "fsck exited with a nonzero code; mounting the disk anyway")
        }
        Err(error) => tracing::warn!(device, %error, "failed to run fsck; mounting the disk unchecked"),
    }
    Ok(())
}

/// Mounts a disk at `place`, which has to be there.
pub async fn mount_at(
    mounter: &Mounter,
    device: &Path,
    place: &Path,
    fs_type: Option<&str>,
    options: &[String],
    read_only: bool,
) -> Result<(), Error> {
    let fs_type = fs_type.filter(|kind| !kind.is_empty()).unwrap_or(DEFAULT_TYPE);
    // It becomes part of a program's name.
    if !fs_type.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-')) {
        return Err(Error::InvalidType(fs_type.to_owned()));
    }
    let read_only = read_only || options.iter().flat_map(|list| list.split(',')).any(|option| option == "ro");
    if !read_only {
        prepare(mounter, device, fs_type).await?;
    }
    let mut options = options.to_vec();
    options.push(if read_only { "ro".into() } else { "defaults".into() });
    let (device, place) = (device.display().to_string(), place.display().to_string());
    succeed(mounter, Path::new("mount"), &["-t", fs_type, "-o", &options.join(","), &device, &place], &[])
        .await
        .map(drop)
}

/// Lets the file system of a disk that has grown fill it.
pub async fn grow(mounter: &Mounter, device: &Path, place: &Path) -> Result<(), Error> {
    let (device, place) = (device.display().to_string(), place.display().to_string());
    let kind =
        succeed(mounter, Path::new("blkid"), &["-p", "-o", "value", "-s", "TYPE", &device], &[]).await?;
    let (program, arguments) = match kind.as_str() {
        "ext2" | "ext3" | "ext4" => ("resize2fs", vec![&*device]),
        "xfs" => ("xfs_growfs", vec!["-d", &*place]),
        "btrfs" => ("btrfs", vec!["filesystem", "resize", "max", &*place]),
        other => return Err(Error::CannotGrow { format: other.to_owned(), device }),
    };
    succeed(mounter, Path::new(program), &arguments, &[]).await.map(drop)
}

/// Shows a directory at `path` too, without what is mounted below it: unmounting that there would unmount it here.
pub fn bind(mounter: &Mounter, place: &Path, path: &Path) -> Result<(), Error> {
    std::fs::create_dir_all(path)?;
    bind_existing(mounter, place, path)
}

/// As [`bind`], for a mount point that exists.
pub fn bind_existing(mounter: &Mounter, place: &Path, path: &Path) -> Result<(), Error> {
    mounter
        .mount(Some(place), path, None, MsFlags::MS_BIND, None)
        .map_err(|error| Error::Mount { path: path.to_owned(), error })
}

/// As [`bind_existing`], with mount options such as `noexec`.
pub async fn bind_with(
    mounter: &Mounter,
    place: &Path,
    path: &Path,
    options: &[String],
) -> Result<(), Error> {
    // `mount` replaces the flags of the source with those that it is given.
    let source = place.to_owned();
    let has = crate::host::files::blocking(move || {
        statvfs(&source).map(|found| found.flags()).map_err(io::Error::from)
    })
    .await?;
    let restrictions = [
        (FsFlags::ST_RDONLY, "ro"),
        (FsFlags::ST_NOSUID, "nosuid"),
        (FsFlags::ST_NODEV, "nodev"),
        (FsFlags::ST_NOEXEC, "noexec"),
    ];
    let kept = restrictions.into_iter().filter(|(flag, _)| has.contains(*flag)).map(|(_, name)| name);
    let options: Vec<&str> = options.iter().map(String::as_str).chain(kept).collect();
    let (options, place, path) =
        (format!("bind,{}", options.join(",")), place.to_string_lossy(), path.to_string_lossy());
    succeed(mounter, Path::new("mount"), &["-t", "none", "-o", &options, &place, &path], &[]).await.map(drop)
}

/// Unmounts a disk, which waits until its dirty pages are written.
pub async fn unmount(mounter: &Mounter, place: &Path) -> Result<(), Error> {
    let (mounter, place) = (mounter.clone(), place.to_owned());
    crate::host::files::blocking(move || {
        mounter.unmount(&place, MntFlags::empty()).map_err(|error| Error::Unmount { path: place, error })
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_disk_with_nothing_on_it_is_empty() {
        let directory = tempfile::tempdir().unwrap();
        // A table with one Linux partition, and the mark of an area for swapping.
        let mut partitioned = vec![0; 1 << 20];
        partitioned[446..462].copy_from_slice(&[0, 0, 2, 0, 0x83, 0, 0, 0, 1, 0, 0, 0, 0xff, 7, 0, 0]);
        partitioned[510..512].copy_from_slice(&[0x55, 0xaa]);
        let mut swap = vec![0; 1 << 20];
        swap[1024] = 1;
        swap[1028] = 255;
        swap[4086..4096].copy_from_slice(b"SWAPSPACE2");
        for (name, content, empty) in
            [("zeroes", vec![0; 1 << 20], true), ("partitioned", partitioned, false), ("swap", swap, false)]
        {
            let path = directory.path().join(name);
            std::fs::write(&path, content).unwrap();
            assert_eq!(is_empty(&Mounter::default(), path.to_str().unwrap()).await.unwrap(), empty, "{name}");
        }
    }

    #[tokio::test]
    async fn mount_options_do_not_lift_the_restrictions_of_a_directory() {
        if !prerequisites::root() {
            return;
        }
        let (mounter, [source, target]) =
            (Mounter::default(), [(); 2].map(|()| tempfile::tempdir().unwrap()));
        let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
        crate::volumes::in_memory::mount_tmpfs(&mounter, source.path(), flags, "").unwrap();
        let bound = bind_with(&mounter, source.path(), target.path(), &["noatime".into()]).await;
        let has = statvfs(target.path()).map(|found| found.flags());
        let detached = [&target, &source].map(|point| mounter.detach(point.path(), false));
        assert!(bound.is_ok() && detached == [Ok(()); 2], "{bound:?} {detached:?}");
        let want = FsFlags::ST_NOSUID | FsFlags::ST_NODEV | FsFlags::ST_NOEXEC | FsFlags::ST_NOATIME;
        assert_eq!(has.unwrap() & want, want);
    }

    #[tokio::test]
    async fn a_file_system_type_is_not_a_path_to_a_program() {
        let missing = Path::new("/nonexistent");
        let refusal =
            mount_at(&Mounter::default(), missing, missing, Some("d/../true"), &[], false).await.unwrap_err();
        assert!(matches!(refusal, Error::InvalidType(_)), "{refusal}");
    }
}
