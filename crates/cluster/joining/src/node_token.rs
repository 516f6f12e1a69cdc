//! Bootstrap tokens, with which machines join the cluster, and the one that each server keeps for itself.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use client::Api;
use jiff::Timestamp;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams};
use membership::join_token::{derived, pinned, split};
use terminal::{CommandLine, command};

use crate::identities::JOINERS;

pub const NAMESPACE: &str = "kube-system";
pub const NAME_PREFIX: &str = "bootstrap-token-";
const TYPE: &str = "bootstrap.kubernetes.io/token";
/// The description by which the servers' own tokens are known.
const OWN: &str = "The token in a server's data directory";

/// The ID and the secret of a new token.
pub fn random() -> (String, String) {
    (pki::random_text(6), pki::random_text(16))
}

/// Creates a token, which never expires if `ttl` is zero. If its ID is taken, the error advises a command with the
/// flags in `cluster_selector`, such as `--name blue`.
pub async fn create(
    client: &kube::Client,
    id: &str,
    secret: &str,
    ttl: Duration,
    description: &str,
    cluster_selector: &CommandLine,
) -> Result<()> {
    let mut data = BTreeMap::from([
        ("token-id", id.to_owned()),
        ("token-secret", secret.to_owned()),
        ("usage-bootstrap-authentication", "true".into()),
        ("usage-bootstrap-signing", "true".into()),
        ("auth-extra-groups", JOINERS.into()),
    ]);
    if !description.is_empty() {
        data.insert("description", description.to_owned());
    }
    if !ttl.is_zero() {
        let end = Timestamp::from_second((Timestamp::now() + ttl).as_second())?;
        data.insert("expiration", end.to_string());
    }
    let object = Secret {
        metadata: ObjectMeta { name: Some(format!("{NAME_PREFIX}{id}")), ..ObjectMeta::default() },
        type_: Some(TYPE.into()),
        data: Some(data.into_iter().map(|(k, v)| (k.to_owned(), ByteString(v.into_bytes()))).collect()),
        ..Secret::default()
    };
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    match secrets.create(&PostParams::default(), &object).await {
        Err(kube::Error::Api(status)) if status.code == 409 => {
            let delete = command!("isopod token delete", id, ..cluster_selector);
            bail!("a token with the id {id} exists already; delete it first: {delete}")
        }
        outcome => outcome.map(drop).context("create the token"),
    }
}

pub async fn all(client: &kube::Client) -> Result<Vec<Secret>> {
    let params = ListParams::default().fields(&format!("type={TYPE}"));
    Ok(Api::<Secret>::namespaced(client.clone(), NAMESPACE).list(&params).await?.items)
}

pub fn field(secret: &Secret, name: &str) -> String {
    let value = secret.data.as_ref().and_then(|data| data.get(name));
    value.map(|value| String::from_utf8_lossy(&value.0).into_owned()).unwrap_or_default()
}

/// The file with this server's own token.
pub fn file(data_dir: &Path) -> PathBuf {
    pki::node_token_file(data_dir)
}

/// Maintains the server's own non-expiring token and its file. A token deleted from the cluster counts as revoked and
/// is replaced with a new one. With the first, that of the `chosen` server token is created.
pub async fn keep_own(client: &kube::Client, data_dir: &Path, ca: &str, chosen: Option<&str>) -> Result<()> {
    let path = file(data_dir);
    let stored = pki::files::read(&path)?.unwrap_or_default();
    let credential = stored.trim().rsplit("::").next().unwrap_or_default();
    if let Some((id, secret)) = split(credential) {
        let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
        if secrets.get_opt(&format!("{NAME_PREFIX}{id}")).await?.is_some() {
            let token = pinned(ca, id, secret);
            if stored.trim() != token {
                pki::write_private(&path, &format!("{token}\n"))?;
            }
            return Ok(());
        }
    }
    // That one is not handed out: its signature tells a joining server where to send the server token.
    if let Some(chosen) = chosen.filter(|_| stored.is_empty()) {
        create_chosen(client, chosen).await?;
    }
    let (id, secret) = random();
    create(client, &id, &secret, Duration::ZERO, OWN, &CommandLine::default()).await?;
    pki::write_private(&path, &format!("{}\n", pinned(ca, &id, &secret)))
}

/// Creates the bootstrap token that a chosen server token stands for, unless an interrupted start has done so.
pub async fn create_chosen(client: &kube::Client, chosen: &str) -> Result<()> {
    let (id, secret) = derived(chosen);
    if all(client).await?.iter().all(|token| field(token, "token-id") != id) {
        create(client, &id, &secret, Duration::ZERO, OWN, &CommandLine::default()).await?;
    }
    Ok(())
}

/// Deletes the own tokens of all servers, those of removed servers too.
pub async fn delete_own(client: &kube::Client) -> Result<()> {
    let secrets: Api<Secret> = Api::namespaced(client.clone(), NAMESPACE);
    for secret in all(client).await?.iter().filter(|secret| field(secret, "description") == OWN) {
        match secrets
            .delete(secret.metadata.name.as_deref().unwrap_or_default(), &DeleteParams::default())
            .await
        {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            outcome => outcome.map(drop).context("delete a server's node token")?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_node_token_is_neither_a_chosen_token_nor_written_over_the_users_file() {
        use http_body_util::BodyExt as _;
        let (sender, created) = std::sync::mpsc::channel::<Secret>();
        let answer = move |request: http::Request<kube::client::Body>| {
            let sender = sender.clone();
            async move {
                let mut body = br#"{"metadata": {}, "items": []}"#.to_vec();
                if request.method() == http::Method::POST {
                    body = request.into_body().collect().await.unwrap().to_bytes().to_vec();
                    sender.send(serde_json::from_slice(&body).unwrap()).unwrap();
                }
                Ok::<_, std::convert::Infallible>(http::Response::new(kube::client::Body::from(body)))
            }
        };
        let client = kube::Client::new(tower::service_fn(answer), "default");
        for is_taken in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let (data_dir, usual) = (directory.path(), directory.path().join("token"));
            if is_taken {
                std::fs::write(&usual, "chosen-in-advance").unwrap();
            }
            pki::Pki::open(&data_dir.join("pki")).unwrap();
            keep_own(&client, data_dir, "ca", Some("chosen-in-advance")).await.unwrap();
            let secrets: Vec<String> =
                created.try_iter().map(|secret| field(&secret, "token-secret")).collect();
            let written = std::fs::read_to_string(file(data_dir)).unwrap();
            assert_eq!(secrets[0], derived("chosen-in-advance").1);
            assert!(!written.contains(&secrets[0]) && written.contains(&secrets[1]));
            assert_eq!(std::fs::read_to_string(usual).unwrap() == "chosen-in-advance", is_taken);
        }
    }
}
