//! The server join token: `K10<hash>::server:<password>`, with the hash of the cluster CA. It grants access to the
//! cluster's keys, so it is stored only in the servers' directories, unlike bootstrap tokens, which are readable
//! through the API.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

use crate::agent::token::{Pin, pinned_credential};
use crate::pki;
use crate::settings::ServerFlags;

const USER: &str = "server:";
const PASSWORD_LENGTH: usize = 32;

/// The identity that a joining server authenticates as.
pub const JOINING: &str = "system:isopod:server";

pub struct ServerToken {
    pub password: String,
    pin: Pin,
}

impl ServerToken {
    pub fn parse(text: &str) -> Result<ServerToken> {
        let read = Pin::split(text.trim());
        if let Some((pin, credential)) = read
            && let Some(password) = credential.strip_prefix(USER)
            && !password.is_empty()
            && password.bytes().all(|b| b.is_ascii_alphanumeric())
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
        let text = pinned_credential(authorities, &format!("{USER}{}", self.password));
        pki::write_private(&file(data_dir), &format!("{text}\n"))
    }
}

pub fn file(data_dir: &Path) -> PathBuf {
    data_dir.join("server-token")
}

/// The token that a server was started with, or that it joined with before.
pub fn given(flags: &ServerFlags) -> Result<ServerToken> {
    let path = flags.token_file.clone().unwrap_or_else(|| file(&flags.data_dir));
    let text = match &flags.token {
        Some(token) => token.clone(),
        None if flags.token_file.is_none() && !path.exists() => bail!(
            "--server needs the cluster's server token: pass the file server-token in the data directory of a server with \
             --token or --token-file"
        ),
        None => {
            std::fs::read_to_string(&path).with_context(|| format!("read the token of {}", path.display()))?
        }
    };
    ServerToken::parse(&text)
}

/// The password of this cluster's token, generated if missing.
pub fn password(data_dir: &Path, authorities: &str) -> Result<String> {
    if let Ok(text) = std::fs::read_to_string(file(data_dir)) {
        let path = file(data_dir);
        return Ok(ServerToken::parse(&text).with_context(|| format!("read {}", path.display()))?.password);
    }
    let letter = |_| char::from(b"abcdefghijklmnopqrstuvwxyz0123456789"[rand::random_range(0..36)]);
    let password: String = (0..PASSWORD_LENGTH).map(letter).collect();
    ServerToken::parse(&pinned_credential(authorities, &format!("{USER}{password}")))?
        .write(data_dir, authorities)?;
    Ok(password)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_server_tokens_let_servers_join() {
        let directory = tempfile::tempdir().unwrap();
        let authority = crate::pki::Pki::open(directory.path()).unwrap().ca_certificate().to_owned();
        let password = password(directory.path(), &authority).unwrap();
        assert_eq!(super::password(directory.path(), &authority).unwrap(), password, "it is kept");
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
}
