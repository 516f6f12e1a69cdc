//! CertificateApproval, CertificateSigning, CertificateSubjectRestriction, ClusterTrustBundleAttest: who may approve,
//! sign and request which certificates.

use apimachinery::status::Status;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::Value;
use x509::Subject;

use super::{Context, creates, refuse, writes};
use crate::interfaces::{AdmissionRequest, Operation, RequestInfo};

const GROUP: &str = "certificates.k8s.io";

/// The user that a CertificateSigningRequest asks a certificate for.
pub(super) fn subject(object: &Value) -> Option<Subject> {
    let pem = STANDARD.decode(object["spec"]["request"].as_str()?).ok()?;
    Some(x509::Request::parse(&pem).ok()?.subject)
}

/// Whether the user has a verb on a signer: by its name or by its domain.
pub(super) fn may(context: &Context, request: &AdmissionRequest<'_>, verb: &str, signer: &str) -> bool {
    let domain = signer.split_once('/').map(|(d, _)| format!("{d}/*"));
    [Some(signer.to_owned()), domain].into_iter().flatten().any(|name| {
        let access_request = RequestInfo {
            verb: verb.into(),
            is_resource: true,
            group: GROUP.into(),
            version: "*".into(),
            resource: "signers".into(),
            name,
            ..RequestInfo::default()
        };
        context.authorizers.decide_now(request.user, &access_request).is_allowed()
    })
}

fn signer(object: &Value) -> String {
    object["spec"]["signerName"].as_str().unwrap_or_default().to_owned()
}

pub(super) fn approval(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let approves = request.group == GROUP
        && request.resource == "certificatesigningrequests"
        && request.subresource == "approval"
        && request.operation == Operation::Update;
    if !approves {
        return Ok(());
    }
    let signer = signer(request.old_object.unwrap_or(request.object));
    if may(context, request, "approve", &signer) {
        return Ok(());
    }
    Err(refuse(request, format!("user not permitted to approve requests with signerName {signer:?}")))
}

pub(super) fn signing(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    let signs = request.group == GROUP
        && request.resource == "certificatesigningrequests"
        && request.subresource == "status"
        && request.operation == Operation::Update;
    if !signs {
        return Ok(());
    }
    let old = request.old_object.unwrap_or(&Value::Null);
    let changed = ["certificate", "conditions"]
        .iter()
        .any(|name| request.object["status"][name] != old["status"][name]);
    if !changed {
        return Ok(());
    }
    let signer = signer(old);
    if may(context, request, "sign", &signer) {
        return Ok(());
    }
    Err(refuse(request, format!("user not permitted to sign requests with signerName {signer:?}")))
}

pub(super) fn subject_restriction(_: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    const CLIENT: &str = "kubernetes.io/kube-apiserver-client";
    let creates_csr = creates(request, GROUP, "certificatesigningrequests");
    if !creates_csr || request.object["spec"]["signerName"] != CLIENT {
        return Ok(());
    }
    let Some(subject) = subject(request.object) else {
        return Err(refuse(request, "failed to parse CSR: PEM block type must be CERTIFICATE REQUEST"));
    };
    let masters = apimachinery::user::SYSTEM_MASTERS;
    if subject.organizations().any(|o| o == masters) {
        return Err(refuse(request, format!("use of {CLIENT} signer with {masters} group is not allowed")));
    }
    Ok(())
}

pub(super) fn attest(context: &Context, request: &mut AdmissionRequest<'_>) -> Result<(), Status> {
    if !writes(request, GROUP, "clustertrustbundles") {
        return Ok(());
    }
    let signer = signer(request.object);
    // Pods select bundles by their labels, so only the garbage collector's fields are free to change.
    let attested = ["/spec", "/metadata/labels", "/metadata/annotations"];
    let unchanged = request
        .old_object
        .is_some_and(|old| attested.iter().all(|at| old.pointer(at) == request.object.pointer(at)));
    if signer.is_empty() || unchanged || may(context, request, "attest", &signer) {
        return Ok(());
    }
    Err(refuse(request, format!("user not permitted to attest for signerName {signer:?}")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::testing::{Request, context};
    use crate::security::testing::FakeObjects;
    use rcgen::{CertificateParams, DnType, KeyPair};
    use serde_json::json;
    use std::sync::Arc;

    #[test]
    fn client_csrs_for_system_masters_are_rejected() {
        let context = context(&Arc::new(FakeObjects::default()));
        let wide = rcgen::DnValue::BmpString("system:masters".try_into().unwrap());
        for (organization, want) in [("dev".into(), true), ("system:masters".into(), false), (wide, false)] {
            let mut params = CertificateParams::default();
            params.distinguished_name.push(DnType::CommonName, "x");
            params.distinguished_name.push(DnType::OrganizationName, organization);
            let pem = params
                .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                .unwrap()
                .pem()
                .unwrap();
            let object = json!({"metadata": {"name": "c"}, "spec": {
                "signerName": "kubernetes.io/kube-apiserver-client", "request": STANDARD.encode(pem)}});
            let mut request = Request::create(GROUP, "certificatesigningrequests", object);
            assert_eq!(request.with(|r| subject_restriction(&context, r)).is_ok(), want);
        }
    }

    #[test]
    fn approving_needs_the_verb_on_the_signer() {
        let objects = Arc::new(FakeObjects::default());
        let rbac = "rbac.authorization.k8s.io";
        let rules = json!([{"verbs": ["approve"], "apiGroups": [GROUP], "resources": ["signers"], "resourceNames": ["example.com/*"]}]);
        objects.put(rbac, "clusterroles", json!({"metadata": {"name": "r"}, "rules": rules}));
        objects.put(rbac, "clusterrolebindings", json!({"metadata": {"name": "b"},
            "roleRef": {"kind": "ClusterRole", "name": "r"}, "subjects": [{"kind": "User", "name": "alice"}]}));
        let context = context(&objects);
        for (signer, want) in [("example.com/a", true), ("example.org/a", false)] {
            let object = json!({"metadata": {"name": "c"}, "spec": {"signerName": signer}});
            let mut request = Request::create(GROUP, "certificatesigningrequests", object.clone());
            request.operation = Operation::Update;
            request.subresource = "approval";
            request.old = Some(object);
            assert_eq!(request.with(|r| approval(&context, r)).is_ok(), want);
        }
    }

    #[test]
    fn conditions_and_labels_change_only_with_a_verb_on_the_signer() {
        let context = context(&Arc::new(FakeObjects::default()));
        let old = json!({"metadata": {"name": "c"}, "spec": {"signerName": "example.com/a"}, "status": {}});
        let update = |resource, subresource, [part, field]: [&str; 2], value: Value| {
            let mut request = Request::create(GROUP, resource, old.clone());
            (request.operation, request.subresource) = (Operation::Update, subresource);
            request.old = Some(old.clone());
            request.object[part][field] = value;
            request.with(|r| signing(&context, r).and(attest(&context, r))).is_ok()
        };
        let conditions = json!([{"type": "Reviewed", "status": "True"}]);
        assert!(!update("certificatesigningrequests", "status", ["status", "conditions"], conditions));
        assert!(!update("clustertrustbundles", "", ["metadata", "labels"], json!({"live": "true"})));
        assert!(update("clustertrustbundles", "", ["metadata", "finalizers"], json!(["orphan"])));
    }
}
