//! RBAC privilege escalation checks on writes of roles and bindings: users can only grant permissions they hold.
//!
//! Upstream does this in the storage of these resources; here it is one more check after admission.

use apimachinery::status::Status;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use serde_json::Value;

use super::Chain;
use super::rbac::{GROUP, RoleRef};
use super::rule::{PolicyRule, describe, uncovered};
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};

/// A role with more single permissions is not compared with the user's: a few kilobytes of lists multiply to billions.
const PERMISSIONS_MAX: usize = 100_000;

fn rules_of(object: &Value) -> Result<Vec<PolicyRule>, Status> {
    let rules: Option<Vec<PolicyRule>> =
        serde_json::from_value(object["rules"].clone()).map_err(Status::internal)?;
    Ok(rules.unwrap_or_default())
}

fn everything() -> Vec<PolicyRule> {
    let any = || vec!["*".to_owned()];
    vec![
        PolicyRule { verbs: any(), api_groups: any(), resources: any(), ..PolicyRule::default() },
        PolicyRule { verbs: any(), non_resource_urls: any(), ..PolicyRule::default() },
    ]
}

fn aggregates(role: &Value) -> bool {
    role["aggregationRule"]["clusterRoleSelectors"].as_array().is_some_and(|s| !s.is_empty())
}

fn access_request(verb: &str, resource: &str, name: &str, namespace: &str) -> RequestInfo {
    RequestInfo {
        verb: verb.into(),
        is_resource: true,
        group: GROUP.into(),
        version: "*".into(),
        resource: resource.into(),
        name: name.into(),
        namespace: namespace.into(),
        ..RequestInfo::default()
    }
}

/// Whether the update changes only fields that the garbage collector manages.
fn only_collects(object: &Value, old: &Value) -> bool {
    let without = |v: &Value| {
        let mut v = v.clone();
        if let Some(meta) = v["metadata"].as_object_mut() {
            for field in ["finalizers", "ownerReferences", "managedFields", "resourceVersion", "generation"] {
                meta.remove(field);
            }
        }
        v
    };
    without(object) == without(old)
}

/// Rejects roles and bindings that grant permissions the user does not hold.
pub fn check(chain: &Chain, request: &AdmissionRequest<'_>) -> Result<(), Status> {
    let writes = matches!(request.operation, Operation::Create | Operation::Update);
    if request.group != GROUP || !writes || request.user.in_group(SYSTEM_MASTERS) {
        return Ok(());
    }
    if request.old_object.is_some_and(|old| only_collects(request.object, old)) {
        return Ok(());
    }
    let (user, object) = (request.user, &*request.object);
    match request.resource {
        "roles" | "clusterroles" => {
            // The name counts only if it is in the path, as for the request itself.
            let name = if request.options["kind"] == "CreateOptions" { "" } else { request.name };
            let escalate = access_request("escalate", request.resource, name, request.namespace);
            if chain.decide_now(user, &escalate).is_allowed() {
                return Ok(());
            }
            confirm(chain, request, &rules_of(object)?)?;
            if aggregates(object) || request.old_object.is_some_and(aggregates) {
                let owned = chain.rbac.rules(user, "").0;
                if !uncovered(&owned, &everything()).is_empty() {
                    return Err(refused(
                        request,
                        "must have cluster-admin privileges to use the aggregationRule",
                    ));
                }
            }
            Ok(())
        }
        "rolebindings" | "clusterrolebindings" => {
            let role: RoleRef = serde_json::from_value(object["roleRef"].clone()).unwrap_or_default();
            let resource = if role.kind == "ClusterRole" { "clusterroles" } else { "roles" };
            if chain
                .decide_now(user, &access_request("bind", resource, &role.name, request.namespace))
                .is_allowed()
            {
                return Ok(());
            }
            let Some(rules) = chain.rbac.role_rules(&role, request.namespace) else {
                return Err(Status::not_found(resource, GROUP, &role.name));
            };
            confirm(chain, request, &rules)
        }
        _ => Ok(()),
    }
}

fn refused(request: &AdmissionRequest<'_>, message: &str) -> Status {
    let name = request.object["metadata"]["name"].as_str().unwrap_or(request.name);
    Status::forbidden(request.resource, request.group, name, message)
}

fn confirm(chain: &Chain, request: &AdmissionRequest<'_>, wanted: &[PolicyRule]) -> Result<(), Status> {
    let user: &UserInfo = request.user;
    if wanted.iter().map(PolicyRule::permissions).fold(0, usize::saturating_add) > PERMISSIONS_MAX {
        let why = format!(
            "granting more than {PERMISSIONS_MAX} permissions at once needs the verb escalate or bind"
        );
        return Err(refused(request, &why));
    }
    let (owned, unresolved) = chain.rbac.rules(user, request.namespace);
    let missing = uncovered(&owned, wanted);
    if missing.is_empty() {
        return Ok(());
    }
    let groups: Vec<String> = user.groups.iter().map(|g| format!("{g:?}")).collect();
    let mut message = format!(
        "user {:?} (groups=[{}]) is attempting to grant RBAC permissions not currently held:\n{}",
        user.name,
        groups.join(" "),
        describe(&missing)
    );
    if !unresolved.is_empty() {
        message.push_str(&format!("; resolution errors: [{}]", unresolved.join(", ")));
    }
    Err(refused(request, &message))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::testing::{Request, context};
    use crate::security::testing::FakeObjects;
    use serde_json::json;
    use std::sync::Arc;

    #[test]
    fn users_cannot_grant_permissions_they_lack() {
        let objects = Arc::new(FakeObjects::default());
        let rules = |verbs: Value| json!([{"verbs": verbs, "apiGroups": [""], "resources": ["pods"]}]);
        let role = |name: &str, rules: Value| json!({"metadata": {"name": name}, "rules": rules});
        objects.put(GROUP, "clusterroles", role("view-pods", rules(json!(["get"]))));
        objects.put(GROUP, "clusterroles", role("all-pods", rules(json!(["*"]))));
        let binder = json!([{"verbs": ["bind"], "apiGroups": [GROUP], "resources": ["clusterroles"], "resourceNames": ["all-pods"]}]);
        objects.put(GROUP, "clusterroles", role("binder", binder));
        for (name, user) in [("view-pods", "alice"), ("binder", "bob")] {
            objects.put(GROUP, "clusterrolebindings", json!({"metadata": {"name": name},
                "roleRef": {"kind": "ClusterRole", "name": name}, "subjects": [{"kind": "User", "name": user}]}));
        }
        let context = context(&objects);
        let binding =
            |name: &str| json!({"metadata": {"name": "b"}, "roleRef": {"kind": "ClusterRole", "name": name}});
        let everything = json!({"metadata": {"name": "r"}, "rules": [],
            "aggregationRule": {"clusterRoleSelectors": [{"matchLabels": {"a": "b"}}]}});
        let many = vec!["a"; 1000];
        let huge = json!([{"verbs": many, "apiGroups": many, "resources": many, "resourceNames": many}]);
        for (user, group, resource, object, want) in [
            ("alice", "", "clusterroles", role("r", huge), Some("more than 100000 permissions")),
            ("alice", "", "clusterroles", role("r", rules(json!(["*", null]))), Some("Internal error")),
            ("alice", "", "clusterroles", role("r", rules(json!(["get"]))), None),
            (
                "alice",
                "",
                "clusterroles",
                role("r", rules(json!(["get", "list"]))),
                Some(
                    "is attempting to grant RBAC permissions not currently held:\n{APIGroups:[\"\"], Resources:[\"pods\"], Verbs:[\"list\"]}",
                ),
            ),
            ("alice", "", "clusterroles", everything, Some("must have cluster-admin privileges")),
            ("root", "system:masters", "clusterroles", role("r", rules(json!(["*"]))), None),
            ("alice", "", "clusterrolebindings", binding("view-pods"), None),
            ("alice", "", "clusterrolebindings", binding("all-pods"), Some("not currently held")),
            ("bob", "", "clusterrolebindings", binding("all-pods"), None),
            ("bob", "", "clusterrolebindings", binding("view-pods"), Some("not currently held")),
            ("bob", "", "clusterrolebindings", binding("none"), Some("\"none\" not found")),
        ] {
            let mut request = Request::create(GROUP, resource, object.clone());
            request.user = UserInfo::new(user, &[group]);
            let got = request.with(|r| check(&context.authorizers, r)).map_err(|s| s.message);
            match want {
                None => assert_eq!(got, Ok(()), "{user} {object}"),
                Some(text) => assert!(got.clone().unwrap_err().contains(text), "{user} {object}: {got:?}"),
            }
        }
    }
}
