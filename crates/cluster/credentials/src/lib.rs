//! Rotates and revokes credentials on all servers, and gives colleagues limited access.
//!
//! A command sends a [`Request`] to the server on its machine, through the socket of [`control`]. That server's
//! [`Operator`] performs the request in steps, and `pki::keyring` takes each step to all servers.

#![forbid(unsafe_code)]

pub mod control;
mod operator;
mod rotation;
pub mod users;

use anyhow::Result;
use serde::{Deserialize, Serialize};

pub use crate::operator::{Operator, Running};
pub use crate::rotation::Key;

/// What a command asks the server on its machine to do.
#[derive(Serialize, Deserialize)]
pub enum Request {
    /// Reissues this server's certificates that are missing or due for renewal, and makes the server use the keys on
    /// its disk.
    Reload,
    /// Replaces these keys with new keys on all servers.
    Rotate {
        keys: Vec<Key>,
    },
    /// Ends the trust in the earlier versions of the cluster CA or service account key; any other of these keys is
    /// revoked by replacing it. `force` skips the check, made for the cluster CA only, that all nodes have certificates
    /// from the present CA.
    Revoke {
        keys: Vec<Key>,
        force: bool,
    },
    /// Replaces the server token and the servers' node tokens. If `new` is `None`, the new token is random.
    RotateToken {
        new: Option<String>,
    },
    /// Issues a kubeconfig for a colleague: a named user with limited, revocable access.
    AddUser(users::Wanted),
    /// Issues an administrator's kubeconfig for the server at `url`. The list of users shows it under `label`.
    Export {
        label: String,
        url: String,
    },
    ListUsers,
    RevokeUser {
        name: String,
    },
    /// Runs a command of `isopod secrets-encrypt`.
    Secrets(secrets_encryption::Command),
    /// Asks for the state of the Secrets' encryption, as JSON.
    SecretsState,
    /// Asks whether the server would refuse the enclosed request, and fails if so. Changes nothing. Only `Rotate`,
    /// `Revoke`, `RotateToken` and `Secrets` can be checked; any other request fails.
    Check(Box<Request>),
}

impl Request {
    fn only_reads(&self) -> bool {
        matches!(self, Request::ListUsers)
    }
}

impl Operator {
    /// Performs `request`, and returns the text of the answer, which the command prints or parses.
    pub async fn perform(&self, request: &Request) -> Result<String> {
        match request {
            Request::Reload => (self.running()?.reload)().await.map(|()| String::new()),
            Request::Rotate { keys } => rotation::rotate(self, keys).await,
            Request::Revoke { keys, force } => rotation::revoke(self, keys, *force).await,
            Request::RotateToken { new } => rotation::token(self, new.as_deref()).await,
            Request::AddUser(wanted) => users::add(self, wanted).await,
            Request::Export { label, url } => users::export(self, label, url).await,
            Request::ListUsers => users::list(self),
            Request::RevokeUser { name } => users::revoke(self, name).await,
            Request::Secrets(command) => self.running()?.secrets.perform(&self.keyring, *command).await,
            Request::SecretsState => Ok(self.running()?.secrets.state().await?.to_string()),
            Request::Check(request) => self.check(request).await.map(|()| String::new()),
        }
    }

    /// Fails if the change of keys or token in `request` would be refused, without performing it. Always fails for
    /// other kinds of request.
    async fn check(&self, request: &Request) -> Result<()> {
        match request {
            Request::Rotate { keys } => rotation::begin(self, keys).await.map(drop),
            Request::Revoke { keys, force } => {
                let change = rotation::begin(self, keys).await?;
                rotation::earlier_keys(self, &change, keys, *force).await.map(drop)
            }
            Request::RotateToken { new } => {
                new.as_deref().map(membership::token::chosen_password).transpose()?;
                self.running().map(drop)
            }
            Request::Secrets(_) => self.running()?.secrets.begin(&self.keyring).await.map(drop),
            _ => anyhow::bail!("this request cannot be checked in advance"),
        }
    }
}
