//! Reads the users and groups of an image, by mounting the image for a moment.

use std::fs::File;
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use crate::image::Digest;
use crate::run_ctr::run_ctr;

/// Both files must fit into one answer.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The text of an image's `/etc/passwd` and `/etc/group`. A file that the image lacks is empty.
#[derive(Serialize, Deserialize)]
pub struct Accounts {
    pub users: String,
    pub groups: String,
}

/// Mounts the image beside the runtime's `socket`, reads its accounts, and unmounts it.
pub async fn read(socket: PathBuf, id: Digest) -> Result<Accounts> {
    let root = socket.canonicalize()?.with_file_name(format!("image-{:016x}", rand::random::<u64>()));
    let target = root.to_string_lossy();
    std::fs::create_dir(&root)?;

    let accounts = async {
        run_ctr(&socket, &["images", "mount", id.as_str(), &target]).await?;
        let [users, groups] = ["etc/passwd", "etc/group"].map(|file| read_inside(&root, file));
        run_ctr(&socket, &["images", "unmount", "--rm", &target]).await?;
        anyhow::Ok(Accounts { users: users?, groups: groups? })
    };
    let accounts = accounts.await;

    let removed = std::fs::remove_dir(&root);
    accounts.and_then(|accounts| Ok(removed.map(|()| accounts)?))
}

/// Refuses a link out of the image, which would lead to this machine's file.
fn read_inside(root: &Path, file: &str) -> Result<String> {
    let path = match root.join(file).canonicalize() {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(String::new()),
        path => path?,
    };
    ensure!(
        path.starts_with(root) && path.is_file(),
        "/{file} is not a plain file of the image. Use numbers"
    );

    let mut bytes = Vec::new();
    File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}
