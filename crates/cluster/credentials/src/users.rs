//! Kubeconfigs that are listed and can be revoked: the administrator's exported ones, and those of colleagues, whose
//! certificate has one role bound to it. The API server holds a colleague to Pod Security's `baseline` unless that
//! binding is a ClusterRoleBinding.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use kube::api::{DeleteParams, PostParams};
use pki::Pki;
use pki::certificate::{is_plausible, key_id};
use pki::files::Locked;
use pki::holders::{self, Holders, User};
use pki::keyring::Wait;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::operator::Operator;

const RBAC: &str = "rbac.authorization.k8s.io";
/// The limit of a certificate's common name.
const NAME_MAX: usize = 64;
const TTL_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);
/// A repeated export changes its record only to gain more seconds than this, since each change goes to all servers.
const EXTENSION_MIN: i64 = 30 * 24 * 3600;

#[derive(Clone, Serialize, Deserialize)]
pub struct Wanted {
    pub name: String,
    pub role: String,
    pub namespace: Option<String>,
    pub ttl: Duration,
}

impl Wanted {
    fn validate(&self) -> Result<()> {
        let Wanted { name, role, namespace, ttl } = self;
        let is_plain = |text: &str, more: &str| {
            text.starts_with(|c: char| c.is_ascii_alphanumeric())
                && text.chars().all(|c| c.is_ascii_alphanumeric() || more.contains(c))
        };
        ensure!(
            !name.starts_with("system:")
                && ![holders::ADMIN, holders::KUBELET_CLIENT].contains(&name.as_str()),
            "--user {name}: this name is reserved for the cluster's components"
        );
        ensure!(
            is_plain(name, ".-_@+") && name.len() <= NAME_MAX,
            "--user {name:?}: use up to {NAME_MAX} letters, digits and . - _ @ +, beginning with a letter or digit"
        );
        ensure!(is_plain(role, ".-_:@+"), "--role {role:?} is not the name of a role");
        if let Some(namespace) = namespace {
            ensure!(is_plain(namespace, "-"), "--namespace {namespace:?} is not the name of a namespace");
        }
        ensure!(!ttl.is_zero() && *ttl <= TTL_MAX, "--ttl must be more than 0 and at most 3650d");
        Ok(())
    }

    /// The kind of the role: one of the namespace comes before a cluster role with the same name.
    async fn find_role(&self, admin: &kube::Client) -> Result<&'static str> {
        let role = &self.role;
        if let Some(namespace) = &self.namespace {
            let found = Api::<Namespace>::all(admin.clone()).get_opt(namespace).await?;
            found.with_context(|| format!("there is no namespace {namespace}"))?;
            if Api::<Role>::namespaced(admin.clone(), namespace).get_opt(role).await?.is_some() {
                return Ok("Role");
            }
        }
        match (Api::<ClusterRole>::all(admin.clone()).get_opt(role).await?, &self.namespace) {
            (Some(_), _) => Ok("ClusterRole"),
            (None, Some(namespace)) => {
                bail!("there is no role {role} in {namespace}, and no cluster role of that name")
            }
            (None, None) => bail!("there is no cluster role {role}; view, edit and admin are built in"),
        }
    }
}

/// Returns a new kubeconfig for a colleague.
pub async fn add(operator: &Operator, wanted: &Wanted) -> Result<String> {
    wanted.validate()?;
    let running = operator.running()?;
    let kind = wanted.find_role(&running.admin).await?;
    issue(operator, &running.url, Some(kind), |pki| new_user(wanted, pki, Timestamp::now())).await
}

/// Returns a kubeconfig of the administrator for the server at `url`. Those with the same label are one credential.
pub async fn export(operator: &Operator, label: &str, url: &str) -> Result<String> {
    let kubeconfig = issue(operator, url, None, |pki| exported(label, pki, Timestamp::now())).await?;
    // This is how the administrator replaces a copy that expires. One that stays in use is announced again.
    if let Some(running) = &operator.running {
        running.seen_administrators.forget();
    }
    Ok(kubeconfig)
}

fn new_user(wanted: &Wanted, pki: &Pki, now: Timestamp) -> User {
    User {
        name: wanted.name.clone(),
        credential: pki::random_text(20),
        role: wanted.role.clone(),
        namespace: wanted.namespace.clone(),
        expires: (now + wanted.ttl).as_second(),
        issued: Some(now.as_second()),
        issuer: Some(key_id(pki.ca_certificate())),
    }
}

/// The record of an export. It keeps the credential of an earlier one, so that both work until they are revoked.
fn exported(label: &str, pki: &Pki, now: Timestamp) -> User {
    let name = holders::export_name(label);
    let mut user =
        new_user(&Wanted { name, role: "cluster-admin".into(), namespace: None, ttl: TTL_MAX }, pki, now);

    // The kubeconfig ends with the certificate of the CA that is in it.
    if let Some(end) = pki::expires(pki.ca_certificate()).map(Timestamp::as_second) {
        user.expires = if is_plausible(now) { user.expires.min(end) } else { end };
    }

    match pki.holders().users.iter().find(|earlier| earlier.name == user.name) {
        Some(earlier) if earlier.issuer == user.issuer && user.expires - earlier.expires < EXTENSION_MIN => {
            earlier.clone()
        }
        Some(earlier) => User { credential: earlier.credential.clone(), ..user },
        None => user,
    }
}

/// Makes all servers accept the user that `choose` returns, and signs its kubeconfig. `role_kind` is that of the role
/// to bind, if there is one.
async fn issue(
    operator: &Operator,
    url: &str,
    role_kind: Option<&str>,
    choose: impl FnOnce(&Pki) -> User,
) -> Result<String> {
    // First, so that a credential which another server has just revoked is not chosen again.
    let mut change = operator.keyring.begin(Wait::Running).await?;
    let pki = Pki::open(&operator.data_dir.join("pki"))?;
    let user = choose(&pki);
    let kubeconfig = kubeconfig(&pki, url, &user)?;
    if pki.holders().users.contains(&user) {
        return Ok(kubeconfig);
    }

    let mut holders = pki.holders().clone();
    holders.users.retain(|other| other.credential != user.credential);
    // Only a running server can delete the bindings of expired users.
    let is_over = |other: &mut User| operator.running.is_some() && other.has_expired();
    let expired: Vec<User> = holders.users.extract_if(.., is_over).collect();
    holders.users.push(user.clone());

    // The binding grants nothing until the credential is published.
    if let Some(kind) = role_kind {
        bind(&operator.running()?.admin, &user, kind).await.context("bind the role")?;
    }
    if let Err(error) = change.publish(holders.changes()?).await {
        unbind(operator, &[user]).await;
        return Err(error.into());
    }

    unbind(operator, &expired).await;
    if operator.running.is_some() {
        tracing::info!(user = user.name, role = user.role, namespace = user.namespace, "issued a kubeconfig");
    }
    Ok(kubeconfig)
}

fn kubeconfig(pki: &Pki, url: &str, user: &User) -> Result<String> {
    let name = if user.export_label().is_some() { holders::ADMIN } else { &user.name };
    let text = pki::kubeconfig(url, pki.ca_certificate(), name, &pki.user(user)?);

    let mut config = apimachinery::config_file::read(text.as_bytes())?.value;
    if let Some(namespace) = &user.namespace {
        config["contexts"][0]["context"]["namespace"] = json!(namespace);
    }
    Ok(apimachinery::codec::yaml::write(&config).trim_end().to_owned())
}

fn binding_name(user: &User) -> String {
    format!("isopod:user:{}:{}", user.name, user.credential)
}

async fn bind(admin: &kube::Client, user: &User, kind: &str) -> Result<()> {
    let binding = json!({
        "metadata": {"name": binding_name(user)},
        "roleRef": {"apiGroup": RBAC, "kind": kind, "name": user.role},
        "subjects": [{"apiGroup": RBAC, "kind": "Group", "name": holders::group(&user.credential)}],
    });
    let (client, params) = (admin.clone(), PostParams::default());
    match &user.namespace {
        Some(namespace) => {
            Api::<RoleBinding>::namespaced(client, namespace)
                .create(&params, &apimachinery::object::typed(&binding)?)
                .await?;
        }
        None => {
            Api::<ClusterRoleBinding>::all(client)
                .create(&params, &apimachinery::object::typed(&binding)?)
                .await?;
        }
    }
    Ok(())
}

/// Tidies up: the binding of a credential that is not valid grants nothing.
async fn unbind(operator: &Operator, users: &[User]) {
    let Some(running) = &operator.running else { return };
    for user in users.iter().filter(|user| user.export_label().is_none()) {
        let (client, name, params) = (running.admin.clone(), binding_name(user), DeleteParams::default());
        let deleted = match &user.namespace {
            Some(namespace) => {
                Api::<RoleBinding>::namespaced(client, namespace).delete(&name, &params).await.map(drop)
            }
            None => Api::<ClusterRoleBinding>::all(client).delete(&name, &params).await.map(drop),
        };
        match deleted {
            Err(kube::Error::Api(status)) if status.code == 404 => {}
            Err(error) => {
                tracing::warn!(namespace = user.namespace.as_deref(), binding = name, %error, "failed to delete the role binding of a revoked kubeconfig")
            }
            Ok(()) => {}
        }
    }
}

pub fn list(operator: &Operator) -> Result<String> {
    let holders = Holders::read(&Locked::open(&operator.data_dir.join("pki"))?)?;
    let mut rows = vec![["USER", "ROLE", "NAMESPACE", "EXPIRES"].map(str::to_owned)];
    for user in holders.users {
        let expires = match user.has_expired() {
            true => "<expired>".to_owned(),
            false => Timestamp::from_second(user.expires)?.to_string(),
        };
        rows.push([user.name, user.role, user.namespace.unwrap_or_else(|| "<all>".to_owned()), expires]);
    }
    Ok(terminal::table(&rows))
}

/// Revokes all kubeconfigs of a user.
pub async fn revoke(operator: &Operator, name: &str) -> Result<String> {
    let mut change = operator.keyring.begin(Wait::Running).await?;
    let mut holders = Holders::read(&change.files()?)?;
    let revoked: Vec<User> = holders.users.extract_if(.., |user| user.name == name).collect();
    ensure!(!revoked.is_empty(), "{name} has no kubeconfig; see isopod kubeconfig list");
    change.publish(holders.changes()?).await?;
    unbind(operator, &revoked).await;
    Ok(operator.conclude(&change, vec![format!("revoked the kubeconfigs of {name}")]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_components_and_names_that_are_not_plain_are_refused() {
        for (name, role, namespace, seconds, valid) in [
            ("ada@example.org", "system:monitoring", Some("dev"), 60, true),
            ("system:kube-scheduler", "view", None, 60, false),
            ("isopod-admin", "view", None, 60, false),
            ("kube-apiserver-kubelet-client", "view", None, 60, false),
            ("", "view", None, 60, false),
            ("a\nb", "view", None, 60, false),
            ("ada", "view?watch=true", None, 60, false),
            ("ada", "view", Some(""), 60, false),
            ("ada", "view", Some("../dev"), 60, false),
            ("ada", "view", None, 0, false),
            ("ada", "view", None, u64::MAX, false),
        ] {
            let (namespace, ttl) = (namespace.map(str::to_owned), Duration::from_secs(seconds));
            let wanted = Wanted { name: name.into(), role: role.into(), namespace, ttl };
            assert_eq!(wanted.validate().is_ok(), valid, "{name} {role} {seconds}");
        }
    }

    #[tokio::test]
    async fn repeated_exports_share_one_credential_until_it_is_revoked() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = directory.path().to_owned();
        let open = || Pki::open(&directory.path().join("pki")).unwrap();
        open();
        let keyring = pki::keyring::Keyring::single(&data_dir).into();
        let operator = Operator { data_dir, keyring, running: None };
        let export = async |label: &str| {
            export(&operator, label, "https://a").await.unwrap();
            open().holders().users.clone()
        };

        let first = export("laptop").await;
        assert_eq!(export("laptop").await, first);
        assert_eq!(export("desktop").await.len(), 2);

        crate::rotation::rotate(&operator, &[crate::Key::Ca]).await.unwrap();
        let renewed = export("laptop").await.pop().unwrap();
        assert!(renewed.credential == first[0].credential && renewed.issuer != first[0].issuer);

        revoke(&operator, "isopod-admin:laptop").await.unwrap();
        assert!(export("laptop").await.iter().all(|user| user.credential != first[0].credential));
    }

    #[test]
    fn names_stay_text_in_a_kubeconfig() {
        let directory = tempfile::tempdir().unwrap();
        let pki = Pki::open(&directory.path().join("pki")).unwrap();
        let wanted =
            Wanted { name: "007".into(), role: "view".into(), namespace: Some("no".into()), ttl: TTL_MAX };
        let user = new_user(&wanted, &pki, Timestamp::now());
        let config =
            client::kubeconfig::parse(kubeconfig(&pki, "https://a", &user).unwrap().as_bytes()).unwrap();
        assert_eq!(config.auth_infos[0].name, "007");
        assert_eq!(config.contexts[0].context.as_ref().unwrap().namespace, user.namespace);
    }
}
