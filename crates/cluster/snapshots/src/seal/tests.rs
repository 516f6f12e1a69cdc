use tempfile::TempDir;

use super::*;
use crate::testing::{MockService, OK, flags_of, machine};

const RELEASED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/released");

/// A server with keys, and a snapshot that is longer than one chunk of `age`.
struct Server {
    directory: TempDir,
    config: Config,
    snapshot: PathBuf,
    contents: String,
}

impl Server {
    fn new() -> Server {
        let directory = tempfile::tempdir().unwrap();
        let config = machine(&directory.path().join("data"));
        pki::make_directory(&config.directory()).unwrap();
        let snapshot = config.directory().join("a.tar.gz");
        let contents = "the cluster's keys ".repeat(5000);
        std::fs::write(&snapshot, &contents).unwrap();
        Server { directory, config, snapshot, contents }
    }

    fn file_with(&self, name: &str, text: &str) -> PathBuf {
        let path = self.directory.path().join(name);
        std::fs::write(&path, text).unwrap();
        path
    }

    /// What the bucket receives, as text.
    async fn uploaded(&mut self) -> String {
        let service = MockService::start(&[OK]).await;
        self.config.flags = flags_of(&format!("--s3 {}", service.flags()));
        let bucket = Bucket::configured(&self.config).await.unwrap().unwrap();
        upload(&self.config, &bucket, &self.snapshot).await.unwrap();
        service.requests().concat()
    }
}

/// Opens a snapshot on a new machine, with the flags that `configure` sets.
fn open_with(sealed: &Path, configure: impl FnOnce(&mut Config)) -> Result<Vec<u8>> {
    let directory = tempfile::tempdir().unwrap();
    let mut config = machine(&directory.path().join("data"));
    configure(&mut config);

    let target = directory.path().join("opened");
    unseal(&config, None, sealed, &target)?;
    Ok(std::fs::read(target).unwrap())
}

#[tokio::test]
async fn the_buckets_key_opens_an_upload_only_until_there_is_a_backup_password() {
    let mut server = Server::new();
    let first = server.uploaded().await;
    assert!(first.contains("/a.tar.gz?") && !first.contains("the cluster's keys"));
    assert!(first.contains("server-token.age") && first.contains("s3-secret-key.age"));

    server.config.backup_password_file = Some(server.file_with("password", "word\n"));
    let second = server.uploaded().await;
    assert!(second.contains("backup-password.age") && !second.contains("s3-secret-key.age"));

    server.file_with("password", "\n");
    assert!(server.uploaded().await.contains("s3-secret-key.age"));
    assert_eq!(std::fs::read_dir(server.config.directory()).unwrap().count(), 1);
}

#[tokio::test]
async fn a_release_on_trial_uploads_what_the_installed_one_can_read() {
    let mut server = Server::new();
    server.config.is_on_trial = true;
    assert!(server.uploaded().await.ends_with(&server.contents));
}

#[test]
fn the_token_or_the_password_opens_a_snapshot_and_a_wrong_one_names_both() {
    let mut server = Server::new();
    server.config.backup_password_file = Some(server.file_with("password", "word\n"));
    assert_eq!(own_unsealed(&server.config).unwrap(), std::slice::from_ref(&server.snapshot));
    seal_in_place(&server.config, &server.snapshot).unwrap();
    assert!(own_unsealed(&server.config).unwrap().is_empty());

    let token = Some(token::file(&server.config.data_dir));
    let opened = open_with(&server.snapshot, |config| config.token_file = token);
    assert!(opened.unwrap() == server.contents.as_bytes());

    let password = Some(server.file_with("copy", "word"));
    let opened = open_with(&server.snapshot, |config| config.backup_password_file = password);
    assert!(opened.unwrap() == server.contents.as_bytes());

    let refusal = open_with(&server.snapshot, |config| config.token = Some("wrong".into())).unwrap_err();
    assert!(
        refusal.to_string().contains("--token-file")
            && refusal.to_string().contains("--backup-password-file")
    );
}

#[test]
fn a_sealed_snapshot_that_is_cut_short_or_changed_is_refused() {
    let server = Server::new();
    seal_in_place(&server.config, &server.snapshot).unwrap();
    let whole = std::fs::read(&server.snapshot).unwrap();
    let mut changed = whole.clone();
    changed[whole.len() / 2] ^= 1;

    for bytes in [&whole[..1024], &whole[..whole.len() - 4096], &changed] {
        std::fs::write(&server.snapshot, bytes).unwrap();
        let token = Some(token::file(&server.config.data_dir));
        assert!(open_with(&server.snapshot, |config| config.token_file = token).is_err());
    }
}

#[test]
fn other_servers_snapshots_in_a_shared_directory_are_not_this_servers() {
    let mut server = Server::new();
    server.config.flags.etcd_snapshot_dir = Some(server.directory.path().to_owned());
    Marker::update(&server.config.data_dir, |marker| marker.snapshot_id = Some("own".into())).unwrap();
    let own = server.file_with("scheduled-n-1-own.tar.gz", "");
    server.file_with("scheduled-n-1-other.tar.gz", "");

    assert_eq!(own_unsealed(&server.config).unwrap(), [server.snapshot.clone(), own]);
}

#[test]
fn the_released_sealed_snapshot_opens_with_each_of_its_secrets() {
    let sealed = Path::new(RELEASED).join("sealed.tar.gz");
    let plain = std::fs::read(Path::new(RELEASED).join("joined-server.tar.gz")).unwrap();

    for (opener, text) in
        [(Opener::ServerToken, "token"), (Opener::BackupPassword, "password"), (Opener::S3SecretKey, "key")]
    {
        let mut opened = Vec::new();
        format::open(&sealed, &[Secret::new(opener, text)], &mut opened).unwrap();
        assert!(opened == plain, "{opener:?}");
    }
}
