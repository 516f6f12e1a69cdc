//! Limited access for colleagues: a certificate that can be revoked, and a binding of one role to that certificate.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::Api;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role, RoleBinding};
use kube::api::{DeleteParams, PostParams};
use pki::Pki;
use pki::files::Locked;
use pki::holders::{self, Holders, User};
use pki::keyring::Wait;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::Operator;
use super::node_access::{self, NodeAccess};

const RBAC: &str = "rbac.authorization.k8s.io";
/// The limit of a certificate's common name.
const NAME_MAX: usize = 64;
const TTL_MAX: Duration = Duration::from_secs(3650 * 24 * 3600);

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

    /// The kind and the rules of the role: one of the namespace comes before a cluster role with the same name.
    async fn find_role(&self, admin: &kube::Client) -> Result<(&'static str, Vec<PolicyRule>)> {
        let role = &self.role;
        if let Some(namespace) = &self.namespace {
            let found = Api::<Namespace>::all(admin.clone()).get_opt(namespace).await?;
            found.with_context(|| format!("there is no namespace {namespace}"))?;
            if let Some(found) = Api::<Role>::namespaced(admin.clone(), namespace).get_opt(role).await? {
                return Ok(("Role", found.rules.unwrap_or_default()));
            }
        }
        match (Api::<ClusterRole>::all(admin.clone()).get_opt(role).await?, &self.namespace) {
            (Some(found), _) => Ok(("ClusterRole", found.rules.unwrap_or_default())),
            (None, Some(namespace)) => {
                bail!("there is no role {role} in {namespace}, and no cluster role of that name")
            }
            (None, None) => bail!("there is no cluster role {role}; view, edit and admin are built in"),
        }
    }
}

/// Returns the kubeconfig.
pub async fn add(operator: &Operator, wanted: &Wanted) -> Result<String> {
    wanted.validate()?;
    let running = operator.running()?;
    let (kind, _) = wanted.find_role(&running.admin).await?;
    let user = User {
        name: wanted.name.clone(),
        credential: pki::random_text(20),
        role: wanted.role.clone(),
        namespace: wanted.namespace.clone(),
        expires: (Timestamp::now() + wanted.ttl).as_second(),
    };
    let mut change = operator.keyring.begin(Wait::Running).await?;
    let mut holders = Holders::read(&change.files()?)?;
    let expired: Vec<User> = holders.users.extract_if(.., |user| user.has_expired()).collect();
    holders.users.push(user.clone());
    // The binding grants nothing until the credential is published.
    bind(&running.admin, &user, kind).await.context("bind the role")?;
    if let Err(error) = change.publish(holders.changes()?).await {
        unbind(&running.admin, &[user]).await;
        return Err(error.into());
    }
    unbind(&running.admin, &expired).await;
    tracing::info!(user = user.name, role = user.role, namespace = user.namespace, "issued a kubeconfig");
    kubeconfig(&Pki::open(&operator.data_dir.join("pki"))?, &running.url, &user)
}

/// Why the wanted role allows privileged pods, if it does.
pub async fn find_node_access(operator: &Operator, wanted: &Wanted) -> Result<Option<NodeAccess>> {
    wanted.validate()?;
    let admin = &operator.running()?.admin;

    let (_, rules) = wanted.find_role(admin).await?;
    // A controller fills an aggregated role, such as edit, shortly after its creation.
    ensure!(!rules.is_empty(), "the role {} has no rules yet", wanted.role);
    node_access::find(admin, &rules, wanted.namespace.as_deref()).await
}

fn kubeconfig(pki: &Pki, url: &str, user: &User) -> Result<String> {
    // As JSON, which YAML reads, so that a name such as `no` or `007` stays text.
    let text = pki::kubeconfig(url, pki.ca_certificate(), &json!(user.name).to_string(), &pki.user(user)?);
    let context = "  context:\n";
    let text = match &user.namespace {
        Some(namespace) => {
            text.replacen(context, &format!("{context}    namespace: {}\n", json!(namespace)), 1)
        }
        None => text,
    };
    Ok(text.trim_end().to_owned())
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
                .create(&params, &serde_json::from_value(binding)?)
                .await?;
        }
        None => {
            Api::<ClusterRoleBinding>::all(client).create(&params, &serde_json::from_value(binding)?).await?;
        }
    }
    Ok(())
}

/// Tidies up: the binding of a credential that is not valid grants nothing.
async fn unbind(admin: &kube::Client, users: &[User]) {
    for user in users {
        let (client, name, params) = (admin.clone(), binding_name(user), DeleteParams::default());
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
    ensure!(!revoked.is_empty(), "{name} has no kubeconfig; see isopod kubeconfig --list");
    change.publish(holders.changes()?).await?;
    if let Some(running) = &operator.running {
        unbind(&running.admin, &revoked).await;
    }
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

    #[test]
    fn names_stay_text_in_a_kubeconfig() {
        let directory = tempfile::tempdir().unwrap();
        let pki = Pki::open(&directory.path().join("pki")).unwrap();
        let (name, namespace) = ("007".to_owned(), Some("no".to_owned()));
        let user =
            User { name, credential: "c".into(), role: "view".into(), namespace, expires: 2_000_000_000 };
        let config =
            client::kubeconfig::parse(kubeconfig(&pki, "https://a", &user).unwrap().as_bytes()).unwrap();
        assert_eq!(config.auth_infos[0].name, "007");
        assert_eq!(config.contexts[0].context.as_ref().unwrap().namespace, user.namespace);
    }
}
