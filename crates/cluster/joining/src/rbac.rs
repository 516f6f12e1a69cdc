//! Applies the RBAC roles and bindings that joining machines and nodes need.

use anyhow::{Context, Result};
use client::{Api, Client};
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding};
use kube::api::{Patch, PatchParams};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// The field manager of all objects that this crate applies.
pub(crate) const MANAGER: &str = "isopod";
const RBAC: &str = "rbac.authorization.k8s.io";

/// A ClusterRole's name, its rules, and the subjects to bind it to. A name `binding=role` without rules only binds one
/// of the API server's bootstrap roles.
pub type Grant = (&'static str, Option<Value>, Value);

/// Applies ClusterRoles and their bindings.
pub async fn grant(admin: &Client, grants: Vec<Grant>) -> Result<()> {
    for (name, rules, subjects) in grants {
        if let Some(rules) = rules {
            let role = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRole", "metadata": {"name": name}, "rules": rules});
            apply(admin.all::<ClusterRole>(), name, role).await?;
        }
        let (binding, role) = name.split_once('=').unwrap_or((name, name));
        let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "ClusterRoleBinding", "metadata": {"name": binding},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": role}, "subjects": subjects});
        apply(admin.all::<ClusterRoleBinding>(), binding, object).await?;
    }
    Ok(())
}

/// Applies a role that reads one ConfigMap.
pub async fn let_read(
    admin: &Client,
    namespace: &str,
    name: &str,
    role: &str,
    subjects: Value,
) -> Result<()> {
    let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "Role", "metadata": {"name": role, "namespace": namespace},
        "rules": [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": [name], "verbs": ["get", "list", "watch"]}]});
    apply(admin.namespaced::<Role>(namespace), role, object).await?;
    let object = json!({"apiVersion": format!("{RBAC}/v1"), "kind": "RoleBinding", "metadata": {"name": role, "namespace": namespace},
        "roleRef": {"apiGroup": RBAC, "kind": "Role", "name": role}, "subjects": subjects});
    apply(admin.namespaced::<RoleBinding>(namespace), role, object).await
}

pub(crate) async fn apply<K>(api: Api<K>, name: &str, object: Value) -> Result<()>
where
    K: DeserializeOwned + Clone + std::fmt::Debug,
{
    let params = PatchParams::apply(MANAGER).force();
    api.patch(name, &params, &Patch::Apply(object)).await.with_context(|| format!("apply {name}"))?;
    Ok(())
}

/// A group as the subject of a binding.
pub fn group(name: &str) -> Value {
    json!({"apiGroup": RBAC, "kind": "Group", "name": name})
}

/// A user as the subject of a binding.
pub fn user(name: &str) -> Value {
    json!({"apiGroup": RBAC, "kind": "User", "name": name})
}
