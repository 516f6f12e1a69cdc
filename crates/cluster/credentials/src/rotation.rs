//! The steps of each rotation and revocation. All servers trust a new key before any signs with it.
//!
//! A new key stays in memory until it signs. So a command that is run again after an interruption starts with another
//! key, which no server that was removed meanwhile has seen.

use anyhow::{Context, Result, ensure};
use joining::node_certificate::ISSUER_ANNOTATION;
use joining::node_token;
use k8s_openapi::api::core::v1::Node;
use kube::api::Api;
use membership::join_token::is_chosen;
use pki::authority::Authority;
use pki::certificate::{blocks, key_id};
use pki::files::{Changes, Locked};
use pki::holders::Holders;
use pki::keyring::{Change, Wait};
use pki::{KeyKind, Pki, SA_KEY, SA_PUBLIC, SERVER_PASSWORD};
use rcgen::KeyPair;
use serde::{Deserialize, Serialize};
use tokio::task::spawn_blocking;

use crate::operator::Operator;

/// What can be rotated and revoked.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Key {
    Ca,
    ServiceAccount,
    Admin,
    FrontProxyCa,
    StoreCa,
}

pub async fn rotate(operator: &Operator, keys: &[Key]) -> Result<String> {
    let (mut change, mut lines) = (begin(operator, keys).await?, Vec::new());
    for key in keys {
        lines.push(rotate_one(&mut change, *key).await?.to_owned());
    }
    Ok(operator.conclude(&change, lines))
}

pub async fn revoke(operator: &Operator, keys: &[Key], force: bool) -> Result<String> {
    let mut change = begin(operator, keys).await?;
    let (dropped, mut lines) = earlier_keys(operator, &change, keys, force).await?;
    if !dropped.is_empty() {
        change.publish(dropped).await?;
    }
    // The rotation of the others revokes them.
    for key in keys.iter().filter(|key| !matches!(key, Key::Ca | Key::ServiceAccount)) {
        lines.push(rotate_one(&mut change, *key).await?.to_owned());
    }
    Ok(operator.conclude(&change, lines))
}

/// The changes that end the trust in earlier keys, and what to tell the user afterwards.
pub async fn earlier_keys(
    operator: &Operator,
    change: &Change<'_>,
    keys: &[Key],
    force: bool,
) -> Result<(Changes, Vec<String>)> {
    let mut lines = Vec::new();
    let mut dropped = Changes::new();
    if keys.contains(&Key::Ca) {
        let changes = Authority::Cluster.drop_others(&change.files()?)?;
        dropped.extend(changes.context(
            "no earlier CA is trusted. To replace the present one: isopod certificates rotate --ca",
        )?);
        if !force {
            check_nodes(operator, change).await?;
        }
        lines.push(
            "revoked the earlier CAs and their certificates. Join tokens are not revoked: use isopod token \
             rotate and isopod token delete"
                .to_owned(),
        );
    }
    if keys.contains(&Key::ServiceAccount) {
        let public = blocks(&change.read(SA_PUBLIC)?.unwrap_or_default());
        ensure!(
            public.len() > 1,
            "no earlier service account key is trusted. To replace the present one: isopod certificates rotate \
             --service-account-key"
        );
        dropped.insert(SA_PUBLIC.to_owned(), Some(public_half(&change.files()?)?));
        lines.push(
            "revoked the earlier service account keys; restart pods that still have a token of theirs"
                .to_owned(),
        );
    }
    Ok((dropped, lines))
}

pub async fn begin<'a>(operator: &'a Operator, keys: &[Key]) -> Result<Change<'a>> {
    let pki = Pki::open(&operator.data_dir.join("pki"))?;
    let of_store = keys.contains(&Key::StoreCa);
    ensure!(
        !of_store || pki.path(&Authority::Store.certificate_file()).exists(),
        "--store-ca: only a replicated store has a CA"
    );
    // A server that missed a step of the store's CA could not reach the store to catch up.
    Ok(operator.keyring.begin(if of_store { Wait::All } else { Wait::Running }).await?)
}

/// Publishes what `make` derives from the present files.
async fn step(change: &mut Change<'_>, make: impl FnOnce(&Locked) -> Result<Changes>) -> Result<()> {
    let changes = make(&change.files()?)?;
    Ok(change.publish(changes).await?)
}

async fn rotate_one(change: &mut Change<'_>, key: Key) -> Result<&'static str> {
    match key {
        Key::Ca => {
            succeed(change, Authority::Cluster).await?;
            Ok(
                "created a new cluster CA. The earlier ones stay trusted until: isopod certificates revoke --ca",
            )
        }
        Key::FrontProxyCa => {
            replace(change, Authority::FrontProxy).await?;
            Ok("replaced the front-proxy CA and revoked the earlier one")
        }
        Key::StoreCa => {
            replace(change, Authority::Store).await?;
            Ok("replaced the store's CA and revoked the earlier one")
        }
        Key::ServiceAccount => {
            // The kind of key decides the tokens' algorithm, on which outside services depend.
            let kind = KeyKind::of(&service_account_key(&change.files()?)?)?;
            let next = spawn_blocking(move || kind.generate()).await??;

            step(change, |files| {
                let (mut public, own) =
                    (blocks(&files.read(SA_PUBLIC)?.unwrap_or_default()), public_half(files)?);
                public.retain(|key| *key != own);
                public.splice(0..0, [next.public_key_pem(), own]);
                Ok([(SA_PUBLIC.to_owned(), Some(public.concat()))].into())
            })
            .await?;
            change.publish([(SA_KEY.to_owned(), Some(next.serialize_pem()))].into()).await?;
            Ok(
                "created a new service account key. Tokens of the earlier ones stay valid until: isopod certificates revoke \
                --service-account-key",
            )
        }
        Key::Admin => {
            step(change, |files| Holders::read(files)?.with_new_admin().changes()).await?;
            Ok(
                "revoked all kubeconfigs of the administrator, the exported and merged ones too. Each server writes \
                 a new one; export or merge it again where you need it",
            )
        }
    }
}

async fn succeed(change: &mut Change<'_>, authority: Authority) -> Result<()> {
    let kind = authority.key_kind(&change.files()?)?;
    let next = spawn_blocking(move || authority.successor(kind)).await??;

    step(change, |files| authority.trust(files, &next)).await?;
    step(change, |files| authority.promote(files, &next)).await
}

/// For a CA from which only servers have certificates.
async fn replace(change: &mut Change<'_>, authority: Authority) -> Result<()> {
    succeed(change, authority).await?;
    step(change, |files| Ok(authority.drop_others(files)?.unwrap_or_default())).await
}

/// The public key of the key that signs service account tokens.
fn public_half(files: &Locked) -> Result<String> {
    Ok(service_account_key(files)?.public_key_pem())
}

fn service_account_key(files: &Locked) -> Result<KeyPair> {
    private_key::parse(files.require(SA_KEY)?).context("read sa.key")
}

/// Fails unless every node has reported that its certificates are from the present CA.
async fn check_nodes(operator: &Operator, change: &Change<'_>) -> Result<()> {
    let running = operator
        .running()
        .context("cannot tell whether nodes depend on an earlier CA; --force skips that")?;
    let nodes =
        Api::<Node>::all(running.admin.clone()).list(&Default::default()).await.context("list the nodes")?;
    let mut servers: Vec<&str> = change.servers().iter().map(|state| state.server.name.as_str()).collect();
    servers.push(&running.node_name);
    let present = key_id(&change.files()?.require(&Authority::Cluster.certificate_file())?);
    let late = dependents(&nodes.items, &servers, &present);
    let count = late.len();
    ensure!(
        count == 0,
        "{count} of the nodes may still depend on an earlier CA: {}. Running agents get new certificates within two minutes \
         of a rotation. With --force, these nodes must join again",
        terminal::names(&late)
    );
    Ok(())
}

fn dependents<'a>(nodes: &'a [Node], servers: &[&str], present: &str) -> Vec<&'a str> {
    let is_renewed = |node: &&Node| {
        let annotations = node.metadata.annotations.as_ref();
        annotations.and_then(|all| all.get(ISSUER_ANNOTATION)).is_some_and(|issuer| issuer == present)
    };
    let names =
        nodes.iter().filter(|node| !is_renewed(node)).filter_map(|node| node.metadata.name.as_deref());
    names.filter(|name| !servers.contains(name)).collect()
}

/// Replaces the server token, and the node tokens that servers keep in their data directories.
pub async fn token(operator: &Operator, new: Option<&str>) -> Result<String> {
    let password =
        new.map_or_else(|| Ok(membership::token::random_password()), membership::token::chosen_password)?;
    let admin = &operator.running()?.admin;
    let mut change = operator.keyring.begin(Wait::Running).await?;
    // First, because each server replaces its deleted token when it applies the change.
    node_token::delete_own(admin).await?;
    if new.is_some() && is_chosen(&password) {
        node_token::create_chosen(admin, &password).await?;
    }
    change.publish([(SERVER_PASSWORD.to_owned(), Some(password))].into()).await?;
    let done = format!(
        "replaced the server token and the servers' node tokens; the new ones are in {} and {}. If you upload \
         snapshots, keep a copy of the new server token: the old one opens only those from before",
        membership::token::file(&operator.data_dir).display(),
        node_token::file(&operator.data_dir).display()
    );
    Ok(operator.conclude(&change, vec![done]))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn nodes_depend_on_an_earlier_ca_until_they_report_the_present_one() {
        let node = |name: &str, annotations| {
            apimachinery::object::typed(&json!({"metadata": {"name": name, "annotations": annotations}}))
                .unwrap()
        };
        let nodes: [Node; 4] = [
            node("server", json!({})),
            node("renewed", json!({ISSUER_ANNOTATION: "new"})),
            node("late", json!({ISSUER_ANNOTATION: "old"})),
            node("silent", json!({})),
        ];
        assert_eq!(dependents(&nodes, &["server"], "new"), ["late", "silent"]);
    }
}
