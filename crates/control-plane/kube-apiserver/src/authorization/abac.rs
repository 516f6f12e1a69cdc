//! ABAC: a policy file with one JSON object per line (`abac.authorization.kubernetes.io/v1beta1`). Pure.

use anyhow::anyhow;
use apimachinery::config_file::{self, Problem};
use apimachinery::user::UserInfo;
use serde::Deserialize;

use super::rule::PolicyRule;
use crate::interfaces::RequestInfo;

const API_VERSION: &str = "abac.authorization.kubernetes.io/v1beta1";
/// The default subject of unversioned policies.
const ALL_AUTHENTICATED: &str = "system:authenticated";

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Policy {
    user: String,
    group: String,
    readonly: bool,
    api_group: String,
    resource: String,
    namespace: String,
    non_resource_path: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Versioned {
    spec: Policy,
}

/// The policies of a file.
#[derive(Clone, Debug, Default)]
pub struct Policies(Vec<Policy>);

impl Policies {
    /// `path` appears in errors.
    pub fn parse(path: &str, text: &str) -> anyhow::Result<Policies> {
        let mut policies = Vec::new();
        for (i, line) in text.lines().enumerate() {
            if line.trim().is_empty() || line.trim_start().starts_with('#') {
                continue;
            }
            let wrong = |why: &dyn std::fmt::Display| {
                anyhow!("error reading policy file {path}, line {}: {line}: {why}", i + 1)
            };
            // Each line is parsed separately, so the parser's line number is meaningless.
            let placed = |problem: Problem| wrong(&Problem { line: 0, ..problem });
            let file = config_file::read(line.as_bytes()).map_err(placed)?;
            let unknown = match (file.text("apiVersion"), file.text("kind")) {
                (API_VERSION, "Policy") => {
                    let versioned = file.decode::<Versioned>().map_err(placed)?;
                    policies.push(versioned.value.spec);
                    versioned.unknown
                }
                ("", _) | (_, "") => {
                    let policy = file.decode::<Policy>().map_err(placed)?;
                    policies.push(policy.value.unversioned());
                    policy.unknown
                }
                (version, kind) => {
                    return Err(wrong(&format!("no kind {kind:?} is registered for version {version:?}")));
                }
            };
            for field in unknown {
                tracing::warn!(
                    "ignoring an unknown field in the ABAC policy file {path}, line {}: {}: {}",
                    i + 1,
                    field.field,
                    field.message
                );
            }
        }
        Ok(Policies(policies))
    }

    pub fn allow(&self, user: &UserInfo, request: &RequestInfo) -> bool {
        self.0.iter().any(|p| p.is_about(user) && p.covers(request))
    }

    /// The rules that apply to a user in a namespace.
    pub fn rules(&self, user: &UserInfo, namespace: &str) -> Vec<PolicyRule> {
        let about = |p: &&Policy| p.is_about(user) && (p.namespace == "*" || p.namespace == namespace);
        let of = |policy: &Policy| {
            let verbs: &[&str] = if policy.readonly { &["get", "list", "watch"] } else { &["*"] };
            let verbs: Vec<String> = verbs.iter().map(|v| (*v).to_owned()).collect();
            let resources = PolicyRule {
                verbs: verbs.clone(),
                api_groups: vec![policy.api_group.clone()],
                resources: vec![policy.resource.clone()],
                ..PolicyRule::default()
            };
            let paths = PolicyRule {
                verbs,
                non_resource_urls: vec![policy.non_resource_path.clone()],
                ..PolicyRule::default()
            };
            [
                (!policy.resource.is_empty()).then_some(resources),
                (!policy.non_resource_path.is_empty()).then_some(paths),
            ]
        };
        self.0.iter().filter(about).flat_map(of).flatten().collect()
    }
}

impl Policy {
    /// Policies in the legacy format treat omitted fields as wildcards.
    fn unversioned(self) -> Policy {
        let everybody = self.user == "*" || self.group == "*";
        let nobody = self.user.is_empty() && self.group.is_empty();
        let all = |text: &str| if text.is_empty() { "*".to_owned() } else { text.to_owned() };
        let paths = self.namespace.is_empty() && self.resource.is_empty();
        Policy {
            group: if everybody || nobody { ALL_AUTHENTICATED.to_owned() } else { self.group },
            user: if everybody { String::new() } else { self.user },
            readonly: self.readonly,
            api_group: "*".to_owned(),
            namespace: all(&self.namespace),
            resource: all(&self.resource),
            non_resource_path: if paths { "*".to_owned() } else { String::new() },
        }
    }

    fn is_about(&self, user: &UserInfo) -> bool {
        // A wildcard does not include anonymous requests.
        let any = |pattern: &str| pattern.is_empty() || pattern == "*" && user.in_group(ALL_AUTHENTICATED);
        let name = any(&self.user) || self.user == user.name;
        let group = any(&self.group) || user.in_group(&self.group);
        name && group && !(self.user.is_empty() && self.group.is_empty())
    }

    fn covers(&self, request: &RequestInfo) -> bool {
        if self.readonly && !matches!(request.verb.as_str(), "get" | "list" | "watch") {
            return false;
        }
        let is = |pattern: &str, value: &str| pattern == "*" || pattern == value;
        if request.is_resource {
            return is(&self.namespace, &request.namespace)
                && is(&self.resource, &request.resource)
                && is(&self.api_group, &request.group);
        }
        let pattern = self.non_resource_path.as_str();
        is(pattern, &request.path)
            || pattern.ends_with('*') && request.path.starts_with(pattern.trim_end_matches('*'))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: &str = r#"
# Who may do what.
{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {"user": "alice", "namespace": "*", "resource": "*", "apiGroup": "*"}}
{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {"user": "bob", "namespace": "a", "resource": "pods", "readonly": true}}
{"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec": {"group": "dev", "nonResourcePath": "/api*", "readonly": true}}
{"user": "carol", "resource": "events"}
"#;

    #[test]
    fn policies_authorize_matching_requests() {
        let policies = Policies::parse("f", FILE).unwrap();
        let of = |user: &str, groups: &[&str], verb: &str, target: &str| {
            let mut request = RequestInfo { verb: verb.into(), ..RequestInfo::default() };
            match target.split('/').collect::<Vec<_>>().as_slice() {
                ["", ..] => request.path = target.into(),
                [namespace, group, resource] => {
                    request.is_resource = true;
                    (request.namespace, request.group) = ((*namespace).into(), (*group).into());
                    request.resource = (*resource).into();
                }
                _ => unreachable!(),
            }
            policies.allow(&UserInfo::new(user, groups), &request)
        };
        for (user, groups, verb, target, want) in [
            ("alice", &[] as &[&str], "delete", "a/apps/deployments", true),
            ("alice", &[], "get", "/metrics", false),
            ("bob", &[], "get", "a//pods", true),
            ("bob", &[], "delete", "a//pods", false),
            ("bob", &[], "get", "b//pods", false),
            ("bob", &[], "get", "a//secrets", false),
            ("dan", &["dev"], "get", "/apis/x", true),
            ("dan", &["dev"], "post", "/apis/x", false),
            ("dan", &["dev"], "get", "/version", false),
            ("dan", &["ops"], "get", "/apis/x", false),
            ("carol", &[], "create", "b/events.k8s.io/events", true),
            ("carol", &[], "create", "b//pods", false),
            ("eve", &[], "get", "a//pods", false),
        ] {
            assert_eq!(of(user, groups, verb, target), want, "{user} {verb} {target}");
        }
        let rules = policies.rules(&UserInfo::new("bob", &[]), "a");
        assert_eq!((rules.len(), rules[0].verbs.len()), (1, 3));
        assert!(policies.rules(&UserInfo::new("bob", &[]), "b").is_empty());
        let all = Policies::parse("f", "\r\n{\"readonly\": true}\r\n").unwrap();
        let request = RequestInfo { verb: "get".into(), path: "/x".into(), ..RequestInfo::default() };
        assert!(all.allow(&UserInfo::new("x", &[]), &request));
        assert!(!all.allow(&UserInfo::anonymous(), &request));
        for (text, why) in [
            ("{", "error reading policy file f, line 1: {: "),
            ("{\"readonly\": \"yes\"}", "readonly: expected true or false, found a string"),
            ("{\"apiVersion\": \"v1\", \"kind\": \"Pod\"}", "no kind \"Pod\" is registered"),
        ] {
            let error = Policies::parse("f", text).unwrap_err().to_string();
            assert!(error.contains(why), "{error}");
        }
    }

    #[test]
    fn wildcards_match_only_authenticated_users() {
        let request = RequestInfo { verb: "get".into(), path: "/x".into(), ..RequestInfo::default() };
        for field in ["user", "group"] {
            let line = serde_json::json!({"apiVersion": API_VERSION, "kind": "Policy",
                "spec": {field: "*", "nonResourcePath": "*"}});
            let policies = Policies::parse("f", &line.to_string()).unwrap();
            assert!(policies.allow(&UserInfo::new("x", &[]), &request));
            assert!(!policies.allow(&UserInfo::anonymous(), &request), "{field}");
        }
    }
}
