//! Why a `local-path` volume cannot be mounted or deleted.

use std::path::PathBuf;

use terminal::command;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error(
        "the volume's directory {} is missing. Mount its disk or restore its files. To start without the data, create \
         the directory (mkdir -p -m 777) or delete the claim",
        .0.display()
    )]
    Missing(PathBuf),
    #[error(
        "the volume's directory is in the trash. Restore it with: {}",
        command!("isopod trash restore", .0)
    )]
    InTrash(String),
    #[error(
        "the volume exists twice: it was made in {}, and a copy is in {}. Rename the directory that is out of date",
        original.display(),
        copy.display()
    )]
    Duplicate { original: PathBuf, copy: PathBuf },
    #[error(
        "the directory is kept, because this node's cluster does not confirm the deletion of {volume}: {reason}"
    )]
    NotConfirmed { volume: String, reason: String },
    #[error("the directory is kept, because {0} uses it")]
    InUse(String),
    #[error("failed to find out whether a container uses the volume: {0}")]
    Runtime(#[from] cri::CriError),
    #[error(transparent)]
    Io(#[from] std::io::Error),
}
