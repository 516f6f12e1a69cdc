use std::time::Duration;

use apimachinery::clock::Clock;
use apimachinery::user::UserInfo;

use super::*;
use crate::admission::OPTIONAL_PLUGINS;
use crate::interfaces::Policy;
use crate::registry::Registry;
use crate::registry::access::Access;
use crate::registry::testing::{put, registry_with_clock};
use crate::registry::write::Change;
use crate::security;

const REGISTRATION: &str = "admissionregistration.k8s.io";

/// A registry with the pod `n/p` on the node `a`. Its clock stands still, and all admission plugins that need no
/// configuration are on.
struct Server {
    registry: Arc<Registry>,
    policy: Arc<Policy>,
    _stop: tokio_util::sync::DropGuard,
    _data: tempfile::TempDir,
}

impl Server {
    async fn start() -> Server {
        let now = jiff::Timestamp::now();
        let (registry, _data) = registry_with_clock(Clock::from_fn(move || now));
        tokio::spawn(registry.cache.clone().run(registry.ending.clone()));
        let left_out = ["AlwaysDeny", "EventRateLimit", "ImagePolicyWebhook"];
        let plugins = OPTIONAL_PLUGINS.iter().filter(|name| !left_out.contains(name));
        let config = security::Config {
            enable_admission_plugins: plugins.map(|name| (*name).to_owned()).collect(),
            ..Default::default()
        };
        let access = Arc::new(Access(registry.clone()));
        let (families, tasks) = (Default::default(), Default::default());
        let (policy, _) = security::build(config, access.clone(), access, &families, &tasks).await.unwrap();
        let _stop = registry.ending.clone().drop_guard();
        let server = Server { registry, policy: Arc::new(policy), _stop, _data };
        server.add("", "namespaces", json!({"metadata": {"name": "n"}})).await;

        let probe = json!({"tcpSocket": {"port": 80}});
        let container = json!({"name": "c", "image": "i", "args": ["\"}],\"status\":{"], "livenessProbe": probe,
            "env": [{"name": "A", "value": "ä"}], "resources": {"limits": {"example.com/gpu": "1"}},
            "volumeMounts": [{"name": "v", "mountPath": "/v"}]});
        let annotations = json!({"container.apparmor.security.beta.kubernetes.io/c": "runtime/default"});
        let mut pod = json!({"apiVersion": "v1", "kind": "Pod",
            "metadata": {"namespace": "n", "name": "p", "labels": {"a": "b"}, "annotations": annotations},
            "spec": {"nodeName": "a", "restartPolicy": "Never", "containers": [container],
                "resourceClaims": [{"name": "claim", "resourceClaimTemplateName": "t"}],
                "tolerations": [{"operator": "Exists"}], "volumes": [{"name": "v", "emptyDir": {}}]}});
        let (table, user) = (server.registry.table.load_full(), UserInfo::default());
        let pods = table.find_any("", "pods").unwrap();
        crate::registry::encoding::complete(&mut pod, pods).unwrap();
        let created = Write::own(&server.registry, pods, &user).create("n", pod).await.unwrap();
        server.wait_for(created.object.resource_version).await;
        server
    }

    async fn add(&self, group: &str, resource: &str, object: Value) {
        let stored = put(&self.registry, group, resource, object).await;
        self.wait_for(meta::resource_version(&stored).unwrap()).await;
    }

    async fn wait_for(&self, revision: u64) {
        assert!(self.registry.cache.wait_for(revision, Duration::from_secs(30)).await);
    }

    /// Whether a patch of the status is done partially. With `compare`, a dry run of the general path must agree.
    async fn patch(&self, user: &UserInfo, status: &Value, compare: bool) -> bool {
        let table = self.registry.table.load_full();
        let pods = table.find_any("", "pods").unwrap();
        let write = |dry_run: bool| Write {
            subresource: "status",
            policy: Some(self.policy.clone()),
            dry_run,
            ..Write::own(&self.registry, pods, user)
        };
        let patch = json!({"status": status}).to_string().into_bytes();
        let compute = |old: &Value| -> Result<(Value, Vec<String>), Status> {
            let plain = patching::plain(&patch, PatchKind::Strategic, pods.shape());
            Ok((plain.and_then(|patch| patch.apply(old)).unwrap(), Vec::new()))
        };
        let (mut general, mut partial) = (write(true), write(false));
        let want = match compare {
            true => general.update("n", "p", Change::With(&compute)).await.ok().map(|written| written.object),
            false => None,
        };
        let got = partial.patch_partially("n", "p", &patch, PatchKind::Strategic).await.unwrap();
        if compare {
            let parts = |pod: &Arc<Encoded>| (pod.body.clone(), pod.attributes.clone(), pod.splice);
            assert_eq!(got.as_ref().map(parts), want.as_ref().map(parts), "{status}");
            assert!(got.is_none() || partial.notes.warnings == general.notes.warnings, "{status}");
        }
        if let Some(pod) = &got {
            self.wait_for(pod.resource_version).await;
        }
        got.is_some()
    }
}

fn node(name: &str) -> UserInfo {
    UserInfo::new(format!("system:node:{name}"), &["system:nodes"])
}

#[tokio::test]
async fn validation_and_admission_treat_a_part_of_a_pod_like_the_whole() {
    let server = Server::start().await;
    let (alice, own, other) = (UserInfo::new("alice", &[]), node("a"), node("b"));
    let state = |state: Value| json!({"containerStatuses": [{"name": "c", "state": state}]});
    let health = |name: &str| json!({"containerStatuses": [{"name": "c", "allocatedResourcesStatus": [{"name": name}]}]});
    let claim = |name: &str| json!({"resourceClaimStatuses": [{"name": name}]});
    for (user, status, accepted) in [
        (&alice, json!({"conditions": [{"type": "Ready", "status": "False"}]}), true),
        (&other, json!({"phase": "Running"}), false),
        (&own, json!({"phase": "Running", "podIP": "10.0.0.1"}), true),
        (&own, claim("claim"), false),
        (&alice, claim("claim"), true),
        (&alice, claim("other"), false),
        (&alice, json!({"nominatedNodeName": "b"}), false),
        (&own, health("example.com/gpu"), true),
        (&own, health("example.com/other"), false),
        (&own, state(json!({"terminated": {"exitCode": 1}})), true),
        (&own, state(json!({"running": {}})), false),
    ] {
        assert_eq!(server.patch(user, &status, true).await, accepted, "{} {status}", user.name);
    }
}

#[tokio::test]
async fn a_status_patch_yields_only_to_webhooks_and_policies_that_may_match_it() {
    let rules = |resource: &str| json!([{"operations": ["*"], "apiGroups": [""], "apiVersions": ["v1"], "resources": [resource]}]);
    let alice = UserInfo::new("alice", &[]);
    for kind in ["mutating", "validating"] {
        for is_policy in [false, true] {
            let server = Server::start().await;
            for (name, resource, partial) in [("a", "pods", true), ("b", "pods/status", false)] {
                let metadata = json!({"name": name});
                if is_policy {
                    let spec = json!({"matchConstraints": {"resourceRules": rules(resource)}});
                    let policy = json!({"metadata": metadata, "spec": spec});
                    server.add(REGISTRATION, &format!("{kind}admissionpolicies"), policy).await;
                    let binding = json!({"metadata": metadata, "spec": {"policyName": name}});
                    server.add(REGISTRATION, &format!("{kind}admissionpolicybindings"), binding).await;
                } else {
                    // If it were called, its failure would not stop the update.
                    let hook = json!({"name": name, "rules": rules(resource), "failurePolicy": "Ignore"});
                    let hooks = json!({"metadata": metadata, "webhooks": [hook]});
                    server.add(REGISTRATION, &format!("{kind}webhookconfigurations"), hooks).await;
                }
                let got = server.patch(&alice, &json!({"message": name}), partial).await;
                assert_eq!(got, partial, "{kind}, policy: {is_policy}, {resource}");
            }
        }
    }
}

#[tokio::test]
async fn an_amendment_of_a_part_equals_that_of_the_whole_and_leaves_refusals_to_it() {
    let server = Server::start().await;
    let (table, user) = (server.registry.table.load_full(), UserInfo::default());
    let pods = table.find_any("", "pods").unwrap();
    let write = |dry_run: bool| Write {
        subresource: "binding",
        dry_run,
        ..Write::own(&server.registry, pods, &user)
    };
    let version = pods.cache.as_ref().unwrap().get("n/p").unwrap().resource_version;
    let bind = |pod: &mut Value| -> Result<bool, Status> {
        if meta::resource_version(pod) != Some(version) {
            return Err(Status::bad_request("another version"));
        }
        pod["spec"]["nodeName"] = "b".into();
        pod["metadata"]["labels"]["zone"] = "a".into();
        pod["status"]["conditions"] = json!([{"type": "PodScheduled"}]);
        Ok(true)
    };
    let want = write(true).amend("n", "p", &bind).await.unwrap();
    let got = write(false).amend_partially("n", "p", &bind).await.unwrap().unwrap();
    assert_eq!((&got.body, &got.attributes, got.splice), (&want.body, &want.attributes, want.splice));

    server.wait_for(got.resource_version).await;
    assert!(write(false).amend_partially("n", "p", &bind).await.unwrap().is_none());
    assert_eq!(write(false).amend("n", "p", &bind).await.unwrap_err().message, "another version");
}
