//! The registry's files. Blobs and manifests are stored by their digests, once for all repositories.

use std::fmt::{self, Display};
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::path::{Path, PathBuf};

use sha2::{Digest as _, Sha256};

/// The directory whose files are named by the SHA-256 of their content.
pub const BLOBS: &str = "blobs";
/// The directory with the media type of each blob that is a manifest.
const MANIFESTS: &str = "manifests";
/// The directory with a subdirectory for each repository, whose files are its tags and hold digests.
const TAGS: &str = "tags";
const UPLOADS: &str = "uploads";

/// The hexadecimal part of a digest such as `sha256:0a…`.
#[derive(Clone, PartialEq)]
pub struct Digest(String);

impl Digest {
    pub fn parse(text: &str) -> Option<Digest> {
        let is_hex =
            |hex: &&str| hex.len() == 64 && hex.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
        text.strip_prefix("sha256:").filter(is_hex).map(|hex| Digest(hex.to_owned()))
    }

    pub fn of(mut content: impl Read) -> io::Result<Digest> {
        let (mut hash, mut buffer) = (Sha256::new(), vec![0; 1 << 16]);
        loop {
            match content.read(&mut buffer)? {
                0 => return Ok(Digest(hex::encode(hash.finalize()))),
                length => hash.update(&buffer[..length]),
            }
        }
    }
}

impl Display for Digest {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "sha256:{}", self.0)
    }
}

/// A repository's name or a tag, as the name of a file.
pub struct Name(String);

impl Name {
    pub fn parse(text: &str) -> Option<Name> {
        let is_part = |part: &str| {
            part.starts_with(|first: char| first.is_ascii_alphanumeric() || first == '_')
                && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
        };
        (text.len() <= 240 && text.split('/').all(is_part)).then(|| Name(text.replace('/', "+")))
    }
}

pub struct Store {
    directory: PathBuf,
}

impl Store {
    /// Drops the uploads that an earlier process has left unfinished.
    pub fn open(directory: PathBuf) -> io::Result<Store> {
        mounts::remove_tree(&directory.join(UPLOADS))?;
        Ok(Store { directory })
    }

    /// A directory of the store, which is created when it is first written to.
    fn writable(&self, name: impl AsRef<Path>) -> io::Result<PathBuf> {
        atomic_file::make_private(&self.directory)?;
        let path = self.directory.join(name);
        fs::create_dir_all(&path).map(|()| path)
    }

    pub fn blob(&self, digest: &Digest) -> PathBuf {
        self.directory.join(BLOBS).join(&digest.0)
    }

    /// Creates an empty upload, and returns its ID.
    pub fn begin_upload(&self) -> io::Result<String> {
        let id = pki::random_text(32);
        File::create_new(self.writable(UPLOADS)?.join(&id)).map(|_| id)
    }

    pub fn upload(&self, id: &Name) -> PathBuf {
        self.directory.join(UPLOADS).join(&id.0)
    }

    /// Ends an upload, which becomes a blob if its content has this digest. Returns whether it has.
    pub fn finish_upload(&self, id: &Name, digest: &Digest) -> io::Result<bool> {
        let path = self.upload(id);
        let file = File::open(&path)?;
        if Digest::of(&file)? != *digest {
            return fs::remove_file(path).map(|()| false);
        }

        file.sync_all()?;
        fs::rename(path, self.writable(BLOBS)?.join(&digest.0)).map(|()| true)
    }

    pub fn put_manifest(&self, digest: &Digest, media_type: &str, content: &[u8]) -> io::Result<()> {
        atomic_file::write(&self.writable(BLOBS)?.join(&digest.0), content, 0o600)?;
        atomic_file::write(&self.writable(MANIFESTS)?.join(&digest.0), media_type, 0o600)
    }

    /// `None` if no manifest has this digest.
    pub fn media_type(&self, digest: &Digest) -> io::Result<Option<String>> {
        read_if_present(&self.directory.join(MANIFESTS).join(&digest.0))
    }

    pub fn put_tag(&self, repository: &Name, tag: &Name, digest: &Digest) -> io::Result<()> {
        let directory = self.writable(Path::new(TAGS).join(&repository.0))?;
        atomic_file::write(&directory.join(&tag.0), digest.to_string(), 0o600)
    }

    pub fn tagged(&self, repository: &Name, tag: &Name) -> io::Result<Option<Digest>> {
        let text = read_if_present(&self.directory.join(TAGS).join(&repository.0).join(&tag.0))?;
        Ok(text.as_deref().and_then(Digest::parse))
    }

    pub fn tags(&self, repository: &Name) -> io::Result<Vec<String>> {
        let files = mounts::entries(&self.directory.join(TAGS).join(&repository.0))?;
        let names = files.iter().filter_map(|file| file.file_name()?.to_str());
        let mut tags: Vec<String> =
            names.filter(|name| Name::parse(name).is_some()).map(str::to_owned).collect();
        tags.sort();
        Ok(tags)
    }
}

fn read_if_present(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}
