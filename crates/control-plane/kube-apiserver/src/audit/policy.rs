//! An audit policy (`audit.k8s.io/v1` Policy): which requests are logged, and how much of them. Pure.

use anyhow::ensure;
use apimachinery::config_file::{self, Problem};
use apimachinery::field_path::Path;
use apimachinery::status::FieldError;
use apimachinery::user::UserInfo;
use apimachinery::validation;
use serde::Deserialize;

use crate::interfaces::RequestInfo;

/// An audit level.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    None,
    Metadata,
    Request,
    RequestResponse,
}

impl Level {
    pub const ALL: [Level; 4] = [Level::None, Level::Metadata, Level::Request, Level::RequestResponse];

    pub fn name(self) -> &'static str {
        match self {
            Level::None => "None",
            Level::Metadata => "Metadata",
            Level::Request => "Request",
            Level::RequestResponse => "RequestResponse",
        }
    }
}

const STAGES: [&str; 4] = ["RequestReceived", "ResponseStarted", "ResponseComplete", "Panic"];
const VERSIONS: [&str; 1] = ["audit.k8s.io/v1"];

/// The result of evaluating the policy for one request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    pub level: Level,
    pub omit_stages: Vec<String>,
    pub omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PolicyFile {
    #[serde(rename = "metadata")]
    _metadata: Option<serde_json::Value>,
    rules: Vec<RuleFile>,
    omit_stages: Vec<String>,
    omit_managed_fields: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RuleFile {
    level: String,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<GroupResources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<String>,
    omit_managed_fields: Option<bool>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GroupResources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

#[derive(Debug)]
struct Rule {
    level: Level,
    matches: RuleFile,
    omit_stages: Vec<String>,
    omit_managed_fields: bool,
}

#[derive(Debug)]
pub struct Policy(Vec<Rule>);

fn validate(file: &PolicyFile) -> Vec<FieldError> {
    let mut errors = Vec::new();
    validate_stages(&file.omit_stages, &Path::new("omitStages"), &mut errors);
    for (i, rule) in file.rules.iter().enumerate() {
        let path = Path::new("rules").index(i);
        let level_path = path.child("level");
        if rule.level.is_empty() {
            errors.push(FieldError::required(&level_path, ""));
        } else if !Level::ALL.iter().any(|l| l.name() == rule.level) {
            errors.push(FieldError::not_supported(
                &level_path,
                rule.level.as_str(),
                &Level::ALL.map(Level::name),
            ));
        }
        let urls_path = path.child("nonResourceURLs");
        for (j, url) in rule.non_resource_urls.iter().enumerate().filter(|(_, url)| *url != "*") {
            if !url.starts_with('/') {
                let why = "non-resource URL rules must begin with a '/' character";
                errors.push(FieldError::invalid(&urls_path.index(j), url.as_str(), why));
            }
            if url.strip_suffix('*').unwrap_or(url).contains('*') {
                let why = "non-resource URL wildcards '*' must be the final character of the rule";
                errors.push(FieldError::invalid(&urls_path.index(j), url.as_str(), why));
            }
        }
        for resources in &rule.resources {
            let (group, path) = (resources.group.as_str(), path.child("resources"));
            let malformed = validation::dns1123_subdomain(group);
            if !matches!(group, "" | "*") && !malformed.is_empty() {
                errors.push(FieldError::invalid(&path.child("group"), group, malformed.join(",")));
            }
            if !resources.resource_names.is_empty() && resources.resources.is_empty() {
                let why = "using resourceNames requires at least one resource";
                let names = resources.resource_names.clone();
                errors.push(FieldError::invalid(&path.child("resourceNames"), names, why));
            }
        }
        validate_stages(&rule.omit_stages, &path.child("omitStages"), &mut errors);
        let of_resources = !rule.resources.is_empty() || !rule.namespaces.is_empty();
        if !rule.non_resource_urls.is_empty() && of_resources {
            let why = "rules cannot apply to both regular resources and non-resource URLs";
            errors.push(FieldError::invalid(&urls_path, rule.non_resource_urls.clone(), why));
        }
    }
    errors
}

fn validate_stages(stages: &[String], path: &Path, errors: &mut Vec<FieldError>) {
    for (i, stage) in stages.iter().enumerate().filter(|(_, stage)| !STAGES.contains(&stage.as_str())) {
        let why = format!("allowed stages are {}", STAGES.join(","));
        errors.push(FieldError::invalid(&path.index(i), stage.as_str(), why));
    }
}

impl Policy {
    /// Parses a policy. Also returns warnings for unknown and duplicate fields.
    pub fn read(text: &[u8]) -> anyhow::Result<(Policy, Vec<Problem>)> {
        let mut file = config_file::read(text)?;
        let (version, kind) = (file.text("apiVersion"), file.text("kind"));
        ensure!(
            kind == "Policy" && VERSIONS.contains(&version),
            "the audit policy is of kind {kind:?} in version {version:?}, not Policy of audit.k8s.io/v1"
        );
        let decoded = file.decode::<PolicyFile>()?;
        let mut warnings = std::mem::take(&mut file.repeated);
        warnings.extend(decoded.unknown);
        let policy = decoded.value;
        crate::config_file::aggregate(&validate(&policy))?;
        ensure!(!policy.rules.is_empty(), "loaded illegal policy with 0 rules");
        let rules = policy.rules.into_iter().filter_map(|rule| {
            Some(Rule {
                level: Level::ALL.into_iter().find(|level| level.name() == rule.level)?,
                omit_stages: rule.omit_stages.iter().chain(&policy.omit_stages).cloned().collect(),
                omit_managed_fields: rule.omit_managed_fields.unwrap_or(policy.omit_managed_fields),
                matches: rule,
            })
        });
        Ok((Policy(rules.collect()), warnings))
    }

    /// As [`Policy::read`], without the warnings.
    pub fn parse(text: &[u8]) -> anyhow::Result<Policy> {
        Policy::read(text).map(|(policy, _)| policy)
    }

    /// Evaluates the first matching rule; without a match nothing is logged.
    pub fn decide(&self, user: &UserInfo, info: &RequestInfo) -> Decision {
        match self.0.iter().find(|rule| rule.matches.is_about(user, info)) {
            Some(rule) => Decision {
                level: rule.level,
                omit_stages: rule.omit_stages.clone(),
                omit_managed_fields: rule.omit_managed_fields,
            },
            None => Decision { level: Level::None, omit_stages: Vec::new(), omit_managed_fields: false },
        }
    }
}

impl RuleFile {
    fn is_about(&self, user: &UserInfo, info: &RequestInfo) -> bool {
        let among = |list: &[String], value: &String| list.is_empty() || list.contains(value);
        if !among(&self.users, &user.name) || !among(&self.verbs, &info.verb) {
            return false;
        }
        if !self.user_groups.is_empty() && !self.user_groups.iter().any(|g| user.in_group(g)) {
            return false;
        }
        if !self.namespaces.is_empty() || !self.resources.is_empty() {
            return info.is_resource
                && among(&self.namespaces, &info.namespace)
                && (self.resources.is_empty() || self.resources.iter().any(|r| r.covers(info)));
        }
        let covers = |pattern: &String| {
            pattern == "*"
                || *pattern == info.path
                || pattern.strip_suffix('*').is_some_and(|prefix| info.path.starts_with(prefix))
        };
        self.non_resource_urls.is_empty() || !info.is_resource && self.non_resource_urls.iter().any(covers)
    }
}

impl GroupResources {
    fn covers(&self, info: &RequestInfo) -> bool {
        if self.group != "*" && self.group != info.group {
            return false;
        }
        if !self.resource_names.is_empty() && !self.resource_names.contains(&info.name) {
            return false;
        }
        let is_it = |pattern: &String| match pattern.split_once('/') {
            _ if pattern == "*" => true,
            None => info.subresource.is_empty() && *pattern == info.resource,
            Some(("*", "*")) => true,
            Some((resource, "*")) => resource == info.resource,
            Some((resource, subresource)) => {
                (resource == "*" || resource == info.resource)
                    && !subresource.is_empty()
                    && subresource == info.subresource
            }
        };
        self.resources.is_empty() || self.resources.iter().any(is_it)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = "
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  users: [system:kube-proxy]
  verbs: [watch]
  resources: [{group: '', resources: [endpoints, services]}]
- level: RequestResponse
  resources: [{group: '', resources: [pods]}, {group: apps}]
  omitManagedFields: true
- level: None
  nonResourceURLs: ['/healthz*', /version]
- level: Request
  namespaces: [kube-system]
  resources: [{group: '', resources: [configmaps], resourceNames: [x]}]
- level: Metadata
  userGroups: [system:authenticated]
";

    #[test]
    fn rules_determine_level_and_omissions() {
        let policy = Policy::parse(POLICY.as_bytes()).unwrap();
        let resource =
            |verb: &str, group: &str, resource: &str, sub: &str, namespace: &str, name: &str| RequestInfo {
                verb: verb.into(),
                is_resource: true,
                group: group.into(),
                resource: resource.into(),
                subresource: sub.into(),
                namespace: namespace.into(),
                name: name.into(),
                ..RequestInfo::default()
            };
        let path =
            |path: &str| RequestInfo { verb: "get".into(), path: path.into(), ..RequestInfo::default() };
        for (user, info, want) in [
            ("system:kube-proxy", resource("watch", "", "services", "", "", ""), Level::None),
            ("system:kube-proxy", resource("list", "", "services", "", "", ""), Level::Metadata),
            ("x", resource("create", "", "pods", "", "a", "p"), Level::RequestResponse),
            ("x", resource("create", "", "pods", "log", "a", "p"), Level::Metadata),
            ("x", resource("create", "apps", "deployments", "scale", "a", "p"), Level::RequestResponse),
            ("x", resource("get", "", "configmaps", "", "kube-system", "x"), Level::Request),
            ("x", resource("get", "", "configmaps", "", "default", "x"), Level::Metadata),
            ("x", path("/healthz/ping"), Level::None),
            ("x", path("/metrics"), Level::Metadata),
        ] {
            let decision = policy.decide(&UserInfo::new(user, &[]), &info);
            assert_eq!(decision.level, want, "{user} {info:?}");
            assert!(want == Level::None || decision.omit_stages == ["RequestReceived"]);
            assert_eq!(decision.omit_managed_fields, want == Level::RequestResponse);
        }
        assert_eq!(policy.decide(&UserInfo::anonymous(), &path("/x")).level, Level::None);
        for (rule, info, want) in [
            (
                "resources: [{group: '*', resources: [pods]}]",
                resource("get", "x", "pods", "", "a", "p"),
                true,
            ),
            (
                "resources: [{group: '', resources: ['*']}]",
                resource("get", "", "pods", "log", "a", "p"),
                true,
            ),
            (
                "resources: [{group: '', resources: [pods]}]",
                resource("get", "", "pods", "log", "a", "p"),
                false,
            ),
            (
                "resources: [{group: '', resources: ['pods/*']}]",
                resource("get", "", "pods", "log", "a", "p"),
                true,
            ),
            (
                "resources: [{group: '', resources: ['*/log']}]",
                resource("get", "", "pods", "log", "a", "p"),
                true,
            ),
            ("verbs: [get]\n  namespaces: [a]", resource("get", "", "pods", "", "b", "p"), false),
        ] {
            let text =
                format!("apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: Metadata\n  {rule}\n");
            let decision = Policy::parse(text.as_bytes()).unwrap().decide(&UserInfo::new("x", &[]), &info);
            assert_eq!(decision.level == Level::Metadata, want, "{rule} {info:?}");
        }
        for bad in [
            "",
            "kind: Policy\napiVersion: audit.k8s.io/v1",
            "kind: Pod\napiVersion: v1",
            "kind: Policy\napiVersion: audit.k8s.io/v1\nrules: [{level: Everything}]",
        ] {
            assert!(Policy::parse(bad.as_bytes()).is_err(), "{bad}");
        }
    }

    /// Such a rule would match every request, and auditing would stop.
    #[test]
    fn refuses_text_for_lists() {
        for (rule, why) in [
            ("users: system:kube-proxy", "line 5: rules[0].users: expected a list, found a string"),
            ("verbs: get", "line 5: rules[0].verbs: expected a list, found a string"),
            ("nonResourceURLs: /livez*", "line 5: rules[0].nonResourceURLs: expected a list, found a string"),
            ("resources: [events]", "line 5: rules[0].resources[0]: expected an object, found a string"),
            ("resources: events", "line 5: rules[0].resources: expected a list, found a string"),
            ("nonResourceURLs: [livez]", "must begin with a '/' character"),
            ("omitStages: [Never]", "rules[0].omitStages[0]: Invalid value: \"Never\": allowed stages are"),
        ] {
            let text = format!(
                "apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:\n- level: None\n  {rule}\n- level: Metadata\n"
            );
            let error = Policy::parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(why), "{rule}: {error}");
        }
    }

    #[test]
    fn names_unknown_fields() {
        let text = "apiVersion: audit.k8s.io/v1\nkind: Policy\nmetadata: {name: x}\nrules:\n- level: None\n  user: [a]\n";
        let (_, warnings) = Policy::read(text.as_bytes()).unwrap();
        let warnings: Vec<String> = warnings.iter().map(ToString::to_string).collect();
        assert_eq!(warnings, ["line 6: rules[0].user: unknown field"]);
    }
}
