//! Admin access to devices, and permissions for the parts of a ResourceClaim's status.

use api::features::Features;
use k8s_openapi::api::core::v1::Namespace;
use k8s_openapi::api::rbac::v1::{ClusterRole, ClusterRoleBinding};
use k8s_openapi::api::resource::v1::{ResourceClaim, ResourceClaimTemplate};
use kube::api::{Api, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use crate::control_plane::{ControlPlane, WAIT};
use crate::features::create_for_all;

const DRIVER: &str = "gpu.example.com";

fn spec(admin_access: bool) -> Value {
    json!({"devices": {"requests": [{"name": "gpu", "exactly": {"deviceClassName": "gpu", "adminAccess": admin_access}}]}})
}

fn allocation(admin_access: bool) -> Value {
    let field = json!({"key": "metadata.name", "operator": "In", "values": ["node"]});
    json!({"allocation": {"nodeSelector": {"nodeSelectorTerms": [{"matchFields": [field]}]}, "devices": {"results": [
        {"request": "gpu", "driver": DRIVER, "pool": "p", "device": "d", "adminAccess": admin_access}]}}})
}

/// Patches the status of the claim `c` without storing it, with these impersonation headers. Returns the error, or nothing.
async fn try_status(plane: &ControlPlane, headers: &[(&str, &str)], status: &Value) -> String {
    let path = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims/c/status?dryRun=All";
    let mut request = http::Request::patch(path).header("content-type", "application/merge-patch+json");
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let request = request.body(json!({"status": status}).to_string().into_bytes()).unwrap();
    match plane.client.request_text(request).await {
        Ok(_) => String::new(),
        Err(kube::Error::Api(status)) => format!("{} {}", status.code, status.message),
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn admin_access_needs_a_label_on_the_namespace() {
    const REFUSAL: &str = "adminAccess: Forbidden: admin access to devices requires the `resource.kubernetes.io/admin-access: true` label";
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.create::<ResourceClaim>(json!({"metadata": {"name": "c"}, "spec": spec(false)})).await;
    let claim: ResourceClaim =
        apimachinery::object::typed(&json!({"metadata": {"name": "a"}, "spec": spec(true)})).unwrap();
    let template: ResourceClaimTemplate =
        apimachinery::object::typed(&json!({"metadata": {"name": "a"}, "spec": {"spec": spec(true)}}))
            .unwrap();
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    let errors = async || {
        let text = |error: Option<kube::Error>| error.map(|e| e.to_string()).unwrap_or_default();
        [
            text(plane.api().create(&dry_run, &claim).await.err()),
            text(plane.api().create(&dry_run, &template).await.err()),
            try_status(&plane, &[], &allocation(true)).await,
        ]
    };
    for error in errors().await {
        assert!(error.contains(REFUSAL), "{error}");
    }
    let label =
        Patch::Merge(json!({"metadata": {"labels": {"resource.kubernetes.io/admin-access": "true"}}}));
    Api::<Namespace>::all(plane.client.clone())
        .patch("default", &PatchParams::default(), &label)
        .await
        .unwrap();
    WAIT.until("admin access", async || errors().await == ["", "", ""]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn allocations_and_device_statuses_need_permissions_of_their_own() {
    let plane = ControlPlane::start(&[], Features::default()).await;
    plane.create::<ResourceClaim>(json!({"metadata": {"name": "c"}, "spec": spec(false)})).await;
    let allocated = Patch::Merge(json!({"status": allocation(false)}));
    plane.api::<ResourceClaim>().patch_status("c", &PatchParams::default(), &allocated).await.unwrap();
    let rule = |subresource: &str, verb: &str, names: &[&str]| {
        json!({"apiGroups": ["resource.k8s.io"], "resources": [format!("resourceclaims/{subresource}")],
            "verbs": [verb], "resourceNames": names})
    };
    let user = |account: &str| format!("system:serviceaccount:default:{account}");
    for (account, more) in [
        ("status", rule("binding", "update", &[])),
        ("binder", rule("binding", "patch", &[])),
        ("plugin", rule("driver", "associated-node:patch", &[DRIVER])),
        ("other", rule("driver", "arbitrary-node:patch", &["other.example.com"])),
        ("controller", rule("driver", "arbitrary-node:patch", &[DRIVER])),
    ] {
        let role = json!({"metadata": {"name": account}, "rules": [rule("status", "patch", &[]), more]});
        create_for_all::<ClusterRole>(&plane, role).await;
        let binding = json!({"metadata": {"name": account},
            "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": account},
            "subjects": [{"kind": "ServiceAccount", "namespace": "default", "name": account}]});
        create_for_all::<ClusterRoleBinding>(&plane, binding).await;
        let (user, nothing) = (user(account), json!({}));
        let is_bound = async || try_status(&plane, &[("impersonate-user", &user)], &nothing).await.is_empty();
        WAIT.until("the role to take effect", is_bound).await;
    }
    let reserve = json!({"reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}]});
    let report = json!({"devices": [{"driver": DRIVER, "pool": "p", "device": "d"}]});
    for (account, node, status, missing) in [
        ("status", "node", &reserve, Some(r#"binding", verb="patch""#)),
        ("status", "node", &json!({"allocation": null}), Some(r#"binding", verb="patch""#)),
        ("binder", "node", &reserve, None),
        ("binder", "node", &report, Some(r#"driver", verb="[associated-node:patch arbitrary-node:patch]""#)),
        ("plugin", "node", &report, None),
        ("plugin", "elsewhere", &report, Some(r#"driver", verb="[arbitrary-node:patch]""#)),
        ("other", "elsewhere", &report, Some(r#"driver", verb="[arbitrary-node:patch]""#)),
        ("controller", "elsewhere", &report, None),
    ] {
        let user = user(account);
        let headers = [
            ("impersonate-user", &*user),
            ("impersonate-extra-authentication.kubernetes.io%2fnode-name", node),
        ];
        let error = try_status(&plane, &headers, status).await;
        match missing {
            Some(missing) => {
                assert!(error.starts_with("422") && error.contains(missing), "{account}: {error}")
            }
            None => assert_eq!(error, "", "{account}"),
        }
    }
}
