//! The file of a sealed snapshot: a tar archive of files in the format of `age`.
//!
//! The last entry is the snapshot, encrypted to a key that was made for it alone. Each entry before it has that key,
//! encrypted with one secret as the passphrase, because an `age` file can have only one. So `tar` and `age` open it too.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, Write};
use std::path::Path;

use age::secrecy::{ExposeSecret as _, SecretString};
use age::{DecryptError, Decryptor, Encryptor, pq, scrypt};
use anyhow::{Context, Result, anyhow, bail, ensure};
use tar::{Archive, Builder};

use crate::archive::header;

/// The beginning of each entry's name, and so of the file.
const PREFIX: &str = "sealed/";
const SNAPSHOT: &str = "sealed/snapshot.tar.gz.age";
const KEY_BYTES_MAX: u64 = 4096;
/// scrypt then takes 64 MiB. The library would choose by this machine's speed, and take up to a gigabyte, which a small
/// server lacks when it uploads or restores.
const WORK_FACTOR: u8 = 16;
/// Fixed, because the library's limit would let a slow machine refuse a snapshot.
const WORK_FACTOR_MAX: u8 = 20;

/// A kind of secret that can open a snapshot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Opener {
    ServerToken,
    BackupPassword,
    S3SecretKey,
}

impl Opener {
    fn of_entry(name: &[u8]) -> Option<Opener> {
        let all = [Opener::ServerToken, Opener::BackupPassword, Opener::S3SecretKey];
        all.into_iter().find(|opener| opener.entry().as_bytes() == name)
    }

    fn entry(self) -> &'static str {
        match self {
            Opener::ServerToken => "sealed/server-token.age",
            Opener::BackupPassword => "sealed/backup-password.age",
            Opener::S3SecretKey => "sealed/s3-secret-key.age",
        }
    }

    fn describe(self) -> &'static str {
        match self {
            Opener::ServerToken => "the server token (--token-file or --token)",
            Opener::BackupPassword => "the backup password (--backup-password-file)",
            Opener::S3SecretKey => "the bucket's secret key (AWS_SECRET_ACCESS_KEY)",
        }
    }
}

pub struct Secret {
    pub opener: Opener,
    pub text: SecretString,
}

impl Secret {
    pub fn new(opener: Opener, text: impl Into<String>) -> Secret {
        Secret { opener, text: text.into().into() }
    }
}

/// Whether the file is a sealed snapshot. False if it cannot be read.
pub fn is_sealed(path: &Path) -> bool {
    let mut beginning = [0; PREFIX.len()];
    File::open(path).and_then(|mut file| file.read_exact(&mut beginning)).is_ok()
        && beginning == PREFIX.as_bytes()
}

/// Writes the snapshot at `path` so that each of `secrets` opens it.
pub fn seal(path: &Path, secrets: &[Secret], output: impl Write + Seek) -> Result<()> {
    ensure!(!secrets.is_empty(), "this server has neither a server token nor a backup password");
    let key = pq::Identity::generate();
    let mut archive = Builder::new(output);

    for secret in secrets {
        let mut passphrase = scrypt::Recipient::new(secret.text.clone());
        passphrase.set_work_factor(WORK_FACTOR);
        let wrapped = age::encrypt(&passphrase, key.to_string().expose_secret().as_bytes())?;
        archive.append_data(&mut header(wrapped.len() as u64), secret.opener.entry(), &*wrapped)?;
    }

    let recipient = key.to_public();
    let encryptor = Encryptor::with_recipients(std::iter::once(&recipient as &dyn age::Recipient))?;
    let mut header = header(0);
    let mut entry = encryptor.wrap_output(archive.append_writer(&mut header, SNAPSHOT)?)?;
    io::copy(&mut File::open(path)?, &mut entry)?;
    entry.finish()?.finish()?;
    Ok(archive.finish()?)
}

/// Writes the snapshot in the sealed file at `path`. After an error, `output` may have a part of it.
pub fn open(path: &Path, secrets: &[Secret], mut output: impl Write) -> Result<()> {
    let file = File::open(path).context("read it")?;
    let mut archive = Archive::new(BufReader::new(file));
    let mut key = None;
    let mut openers = Vec::new();

    for entry in archive.entries()? {
        let entry = entry.context("it is damaged")?;
        if *entry.path_bytes() == *SNAPSHOT.as_bytes() {
            let key = key.ok_or_else(|| no_secret_fits(&openers))?;
            let decryptor = Decryptor::new(entry).context("it is damaged")?;
            let snapshot = decryptor.decrypt(std::iter::once(&key as &dyn age::Identity));
            io::copy(&mut snapshot.context("it is damaged")?, &mut output).context("decrypt it")?;
            return Ok(());
        }

        // A later release may add a kind.
        let Some(opener) = Opener::of_entry(&entry.path_bytes()) else { continue };
        openers.push(opener.describe());
        if key.is_none() {
            let mut wrapped = Vec::new();
            entry.take(KEY_BYTES_MAX).read_to_end(&mut wrapped).context("it is damaged")?;
            let mut candidates = secrets.iter().filter(|secret| secret.opener == opener);
            key = candidates.find_map(|secret| unwrap_key(&wrapped, secret));
        }
    }
    bail!("it is damaged: it ends too early")
}

/// `None` if the secret is wrong, or the entry is damaged. Another entry may still open the snapshot.
fn unwrap_key(wrapped: &[u8], secret: &Secret) -> Option<pq::Identity> {
    let mut passphrase = scrypt::Identity::new(secret.text.clone());
    passphrase.set_max_work_factor(WORK_FACTOR_MAX);

    match age::decrypt(&passphrase, wrapped) {
        Ok(text) => str::from_utf8(&text).ok()?.parse().ok(),
        Err(DecryptError::DecryptionFailed) => None,
        Err(error) => {
            tracing::warn!(entry = secret.opener.entry(), %error, "failed to read a key of the sealed snapshot");
            None
        }
    }
}

fn no_secret_fits(openers: &[&str]) -> anyhow::Error {
    anyhow!(
        "it is sealed, and no secret that was given opens it. Pass one of these, as it was when the snapshot was sealed: {}",
        openers.join(", ")
    )
}
