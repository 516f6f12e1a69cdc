//! The server join token: `K10<hash>::server:<password>`, with the hash of the cluster CA. It grants access to the
//! cluster's keys, so it is stored only in the servers' directories, unlike bootstrap tokens, which are readable
//! through the API.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use pki::keyring::Keyring;
use pki::{Pki, SERVER_PASSWORD, files};

use crate::Config;
use crate::discovery::{self, Failure, server_url};
use crate::join_token::{Pin, Token, is_chosen, pinned_credential};

const USER: &str = "server:";
const PASSWORD_LENGTH: usize = 32;
/// A chosen password below this length gets a warning.
const PASSWORD_SHORT: usize = 16;
const PASSWORD_MAX: usize = 512;
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// The identity that a joining server authenticates as.
pub const JOINING: &str = "system:isopod:server";

pub struct ServerToken {
    pub password: String,
    pub pin: Pin,
}

impl ServerToken {
    pub fn parse(text: &str) -> Result<ServerToken> {
        let read = Pin::split(text.trim());
        if let Some((pin, credential)) = read
            && let Some(password) = credential.strip_prefix(USER)
            && is_password(password)
        {
            return Ok(ServerToken { password: password.to_owned(), pin });
        }
        bail!(
            "this token does not let a server join: expected K10<hash>::server:<password>, as in the file server-token of a \
             server's data directory. Other tokens are for nodes (isopod agent)"
        )
    }

    /// Whether the token pins this PEM CA bundle.
    pub fn is_for(&self, authorities: &str) -> bool {
        self.pin.is_among(authorities)
    }

    pub fn write(&self, data_dir: &Path, authorities: &str) -> Result<()> {
        write(data_dir, authorities, &self.password)
    }
}

/// Whether it can be sent as a bearer token.
fn is_password(text: &str) -> bool {
    (1..=PASSWORD_MAX).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic())
}

fn write(data_dir: &Path, authorities: &str, password: &str) -> Result<()> {
    let text = pinned_credential(authorities, &format!("{USER}{password}")) + "\n";
    match files::read(&file(data_dir))?.as_ref() == Some(&text) {
        true => Ok(()),
        false => pki::write_private(&file(data_dir), &text),
    }
}

pub fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("server-token")
}

/// The token that a server was started with, or that it joined with before.
pub fn given(config: &Config) -> Result<ServerToken> {
    let text = given_text(config)?;
    pinned_before(&config.data_dir, &text).map_or_else(|| ServerToken::parse(&text), Ok)
}

/// The token in the data directory, if `password` is its password.
fn pinned_before(data_dir: &Path, password: &str) -> Option<ServerToken> {
    let token = ServerToken::parse(&read_file(&file(data_dir)).ok()?).ok()?;
    (token.password == password).then_some(token)
}

/// Before a join with a chosen token, which has no hash: finds the CA that the cluster has signed with it, and pins that.
pub async fn pin_chosen(config: &Config) -> Result<()> {
    let (Some(server), Ok(text)) = (&config.server, given_text(config)) else { return Ok(()) };
    if !is_chosen(&text) || pinned_before(&config.data_dir, &text).is_some() {
        return Ok(());
    }

    let server = server_url(server)?;
    let token = Token::parse(&text, &[])?;
    loop {
        match discovery::authorities(&server, &token).await {
            Ok(authorities) => return write(&config.data_dir, &authorities, &text),
            Err(Failure::Refused(_)) => bail!(
                "{server} does not know the token. Use the one that its first server was started with, or the file \
                 server-token of a server's data directory"
            ),
            Err(why) => tracing::warn!(server, "failed to join the cluster: {why}; trying again"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The cluster's password, if this is its first server and the user chose it.
pub fn chosen(config: &Config, password: Option<&str>) -> Option<String> {
    let is_given = config.server.is_none() && (config.token.is_some() || config.token_file.is_some());
    given_text(config).ok().filter(|text| is_given && is_chosen(text) && Some(text.as_str()) == password)
}

fn given_text(config: &Config) -> Result<String> {
    let path = config.token_file.clone().unwrap_or_else(|| file(&config.data_dir));
    let text = match &config.token {
        Some(token) => token.clone(),
        None if config.token_file.is_none() && !path.exists() => bail!(
            "a join needs the cluster's server token: pass the file server-token in the data directory of a server with \
             --token or --token-file"
        ),
        None => read_file(&path)?,
    };
    Ok(text.trim().to_owned())
}

/// Reads the token of a server or an agent from a file, in any encoding that common editors write.
pub fn read_file(path: &Path) -> Result<String> {
    let text = text_file::read(path).with_context(|| format!("read the token of {}", path.display()))?;
    Ok(text.trim().to_owned())
}

pub fn random_password() -> String {
    pki::random_text(PASSWORD_LENGTH)
}

/// The password of a token that the user chose: a full server token, or any text.
pub fn chosen_password(text: &str) -> Result<String> {
    let text = text.trim();
    if Pin::split(text).is_some() {
        return Ok(ServerToken::parse(text)?.password);
    }
    ensure!(is_password(text), "a token has 1 to {PASSWORD_MAX} printable ASCII characters, and no space");
    if text.len() < PASSWORD_SHORT {
        tracing::warn!(
            "the server token is shorter than {PASSWORD_SHORT} characters, and anyone who guesses it controls the cluster"
        );
    }
    Ok(text.to_owned())
}

/// Fails unless `text` is this server's token.
pub fn check(data_dir: &Path, text: &str) -> Result<()> {
    let present = files::read(&data_dir.join("pki").join(SERVER_PASSWORD))?;
    ensure!(
        present == Some(chosen_password(text)?),
        "--token is not the token in {}",
        file(data_dir).display()
    );
    Ok(())
}

/// At the start: gives a cluster without a server token the one that the user chose, or a random one if it may have
/// further servers. A token that was lost is not replaced unasked, because the other servers still have it.
pub fn prepare(config: &Config, pki: &Pki) -> Result<()> {
    let data_dir = &config.data_dir;
    let path = pki.path(SERVER_PASSWORD);
    // With --server, the token is that of the join.
    let chosen = match (&config.server, &config.token, &config.token_file) {
        (None, Some(token), _) => Some(chosen_password(token).context("--token")),
        (None, None, Some(path)) => {
            let password = read_file(path).and_then(|text| chosen_password(&text));
            Some(password.with_context(|| format!("--token-file {}", path.display())))
        }
        _ => None,
    };

    let chosen = match chosen {
        // A cluster that runs needs neither flag, so a token for agents or a file that is gone must not keep it down.
        Some(Err(error)) if super::store_version(data_dir).is_some() => {
            tracing::warn!(
                "--token or --token-file is ignored, and the cluster keeps its current token: {error:#}"
            );
            None
        }
        chosen => chosen,
    };

    let stored = files::read(&path)?;
    let present = match (&stored, files::read(&file(data_dir))?) {
        (None, Some(token)) => Some(
            ServerToken::parse(&token)
                .with_context(|| format!("read {}", file(data_dir).display()))?
                .password,
        ),
        _ => stored.clone(),
    };

    let password = match (present, chosen) {
        (Some(present), chosen) => {
            if chosen.is_some_and(|chosen| chosen.ok().as_ref() != Some(&present)) {
                tracing::warn!(
                    "the configured token is not used, because the cluster has a different token. To change it: isopod token rotate \
                     --new-token TOKEN"
                );
            }
            present
        }
        (None, _) if super::is_member(data_dir) || Keyring::was_shared(data_dir) => {
            tracing::warn!(
                "{} is missing, so no server can join through this one. Copy it from another server, or run: isopod token \
                 rotate",
                file(data_dir).display()
            );
            return Ok(());
        }
        (None, Some(chosen)) => chosen?,
        (None, None) if config.may_have_others => random_password(),
        (None, None) => return Ok(()),
    };

    if stored.is_none() {
        pki::write_private(&path, &password)?;
    }
    write(data_dir, pki.ca_certificate(), &password)
}

/// As [`password`], but first gives a single server without a token a random one.
pub fn password_or_new(data_dir: &Path) -> Result<Option<String>> {
    let pki = Pki::open(&data_dir.join("pki"))?;
    let path = pki.path(SERVER_PASSWORD);
    let others_may_have_one = super::is_member(data_dir) || Keyring::was_shared(data_dir);
    if files::read(&path)?.is_none() && !others_may_have_one {
        pki::write_private(&path, &random_password())?;
    }
    password(data_dir, &pki)
}

/// The passwords of the token that the flags name, and of the one in the data directory. Changes nothing.
pub fn passwords_at_hand(data_dir: &Path, token: Option<&str>, token_file: Option<&Path>) -> Vec<String> {
    let own = file(data_dir);
    let in_files = token_file.into_iter().chain([own.as_path()]).filter_map(|path| read_file(path).ok());
    let texts = token.map(|text| text.trim().to_owned()).into_iter().chain(in_files);
    texts.map(|text| ServerToken::parse(&text).map_or(text, |token| token.password)).collect()
}

/// The password of the cluster's token, if it has one. Keeps the file `server-token` up to date.
pub fn password(data_dir: &Path, pki: &Pki) -> Result<Option<String>> {
    let path = pki.path(SERVER_PASSWORD);
    let Some(password) = files::read(&path)? else { return Ok(None) };
    ensure!(is_password(&password), "{} is damaged. Copy it from another server", path.display());
    write(data_dir, pki.ca_certificate(), &password)?;
    Ok(Some(password))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The password after a start with this token, of a server that may have others or not.
    fn start(data_dir: &Path, token: Option<&str>, may_have_others: bool) -> Result<Option<String>> {
        let config = Config { token: token.map(String::from), may_have_others, ..Config::for_test(data_dir) };
        let pki = Pki::open(&config.pki_dir())?;
        prepare(&config, &pki)?;
        password(data_dir, &pki)
    }

    #[test]
    fn only_server_tokens_let_servers_join() {
        let directory = tempfile::tempdir().unwrap();
        let password = start(directory.path(), None, true).unwrap().unwrap();
        let authority = Pki::open(&directory.path().join("pki")).unwrap().ca_certificate().to_owned();
        let token = std::fs::read_to_string(file(directory.path())).unwrap();
        let read = ServerToken::parse(&token).unwrap();
        assert_eq!(read.password, password);
        assert!(read.is_for(&authority) && !read.is_for("another"));
        let (hash, _) = token.split_once("::").unwrap();
        for text in [
            "",
            "abcdef.0123456789abcdef",
            &format!("{hash}::abcdef.0123456789abcdef"),
            &format!("{hash}::server:"),
        ] {
            assert!(ServerToken::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn the_first_chosen_token_becomes_the_clusters() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(start(directory.path(), None, false).unwrap(), None);
        assert!(start(directory.path(), Some("two words"), false).is_err());
        for token in ["chosen-in-advance", "another-one-later"] {
            assert_eq!(start(directory.path(), Some(token), false).unwrap().unwrap(), "chosen-in-advance");
        }
        check(directory.path(), &std::fs::read_to_string(file(directory.path())).unwrap()).unwrap();
    }

    #[test]
    fn a_lost_or_unreadable_token_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let start = || start(directory.path(), None, true);
        let first = start().unwrap();
        let token = file(directory.path());
        let password = directory.path().join("pki").join(SERVER_PASSWORD);
        for lost in [&password, &token] {
            std::fs::remove_file(lost).unwrap();
            assert_eq!(start().unwrap(), first);
        }

        std::fs::remove_file(&password).unwrap();
        std::fs::remove_file(&token).unwrap();
        std::os::unix::fs::symlink(directory.path().join("not-mounted/token"), &token).unwrap();
        assert!(start().is_err() && token.is_symlink());
        std::fs::remove_file(&token).unwrap();
        pki::make_directory(&directory.path().join(pki::keyring::DIRECTORY)).unwrap();
        std::fs::write(directory.path().join("keyring/server.key"), "").unwrap();
        assert_eq!(start().unwrap(), None);
    }

    #[test]
    fn a_token_file_may_be_saved_as_windows_saves_text() {
        let text = "\u{feff}a-token-of-my-choice\r\n";
        for bytes in [text.as_bytes().to_vec(), text.encode_utf16().flat_map(u16::to_le_bytes).collect()] {
            let directory = tempfile::tempdir().unwrap();
            let path = directory.path().join("mine");
            std::fs::write(&path, bytes).unwrap();
            let config = Config { token_file: Some(path), ..Config::for_test(directory.path()) };

            prepare(&config, &Pki::open(&config.pki_dir()).unwrap()).unwrap();

            check(directory.path(), "a-token-of-my-choice").unwrap();
            assert_eq!(given_text(&config).unwrap(), "a-token-of-my-choice");
        }
    }

    #[test]
    fn an_unusable_token_stops_only_the_first_start() {
        let directory = tempfile::tempdir().unwrap();
        let data = directory.path();
        let config = Config { token_file: Some(data.join("gone")), ..Config::for_test(data) };
        let pki = Pki::open(&config.pki_dir()).unwrap();
        assert!(prepare(&config, &pki).is_err());
        std::fs::create_dir(data.join("etcd")).unwrap();
        std::fs::write(data.join("etcd/VERSION"), "2 single").unwrap();
        prepare(&config, &pki).unwrap();
        assert!(!file(data).exists());
    }
}
