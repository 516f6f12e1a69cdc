//! Trust bundles and pod certificates in projected volumes, with the test as the signer. docs/reference/conformance.md pairs
//! these cases with Kubernetes' conformance tests.

use std::time::Duration;

use fixtures::Certificate;
use jiff::Timestamp;
use k8s_openapi::api::certificates::v1::PodCertificateRequest;
use rcgen::{CertificateSigningRequestParams, DnType, SanType};
use serde_json::{Value, json};

use crate::cluster::{BUSYBOX, Cluster, Namespace, until};

const SIGNER: &str = "example.com/mesh";
const PATH_ANNOTATION: &str = "example.com/spiffe-path";
const HOUR: i64 = 3600;
/// The image has no TLS program, so pods borrow the machine's. Their volumes are below this root too.
const OPENSSL: &str = "chroot /jail openssl";

/// Issues a certificate for as long as the request allows, with the SPIFFE path that it asks for.
fn answer(authority: &Certificate, namespace: &Namespace<'_>, request: &PodCertificateRequest) {
    let spec = &request.spec;
    let start = Timestamp::now().as_second() - 30;
    let end = start + i64::from(spec.max_expiration_seconds.expect("a lifetime"));
    let path = spec.unverified_user_annotations.as_ref().and_then(|all| all.get(PATH_ANNOTATION));
    let identity = format!("spiffe://example.com/{}", path.unwrap_or(&spec.pod_name));

    let mut leaf = CertificateSigningRequestParams::from_der(&spec.stub_pkc_s10_request.0.as_slice().into())
        .expect("a signing request");
    let date = |second: i64| rcgen::date_time_ymd(1970, 1, 1) + Duration::from_secs(second.unsigned_abs());
    leaf.params.not_before = date(start);
    leaf.params.not_after = date(end);
    leaf.params.distinguished_name.push(DnType::CommonName, &spec.pod_name);
    leaf.params.subject_alt_names = vec![SanType::URI(identity.try_into().expect("an ASCII name"))];

    let time = |second| Timestamp::from_second(second).expect("a time");
    let mut answered = json!(request);
    answered["status"] = json!({
        "conditions": [{"type": "Issued", "status": "True", "reason": "Signed", "message": "", "lastTransitionTime": time(start)}],
        "certificateChain": leaf.signed_by(&authority.issuer).expect("a certificate").pem(),
        "notBefore": time(start), "beginRefreshAt": time((start + end) / 2), "notAfter": time(end),
    });
    namespace.cluster.kubectl_with("replace --subresource=status -f -", &answered.to_string());
}

fn bundle_name(number: usize) -> String {
    format!("example.com:mesh:{number}")
}

fn bundle(mut selection: Value) -> Value {
    selection["path"] = "ca.pem".into();
    json!({"clusterTrustBundle": selection})
}

fn certificate(seconds: Option<i64>, annotations: Value) -> Value {
    json!({"podCertificate": {"signerName": SIGNER, "keyType": "ECDSAP256", "credentialBundlePath": "own.pem",
        "maxExpirationSeconds": seconds, "userAnnotations": annotations}})
}

/// A pod with one volume for each source, at `/jail/0`, `/jail/1` and so on.
fn pod(name: &str, command: &str, sources: &[Value]) -> String {
    let mut volumes = vec![json!({"name": "usr", "hostPath": {"path": "/usr"}})];
    let mut mounts = vec![json!({"name": "usr", "mountPath": "/jail/usr", "readOnly": true})];
    for (index, source) in sources.iter().enumerate() {
        volumes.push(json!({"name": format!("v{index}"), "projected": {"sources": [source]}}));
        mounts.push(json!({"name": format!("v{index}"), "mountPath": format!("/jail/{index}")}));
    }

    let script = format!("ln -s usr/lib usr/lib64 /jail; exec {command}");
    let container =
        json!({"name": "c", "image": BUSYBOX, "command": ["sh", "-c", script], "volumeMounts": mounts});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name},
        "spec": {"terminationGracePeriodSeconds": 1, "volumes": volumes, "containers": [container]}})
    .to_string()
}

pub fn pods_get_trust_bundles_and_certificates(cluster: &Cluster) {
    assert!(prerequisites::program("openssl"));
    let namespace = cluster.namespace("projected");
    let authorities: Vec<Certificate> =
        (0..110).map(|number| Certificate::ca(&format!("CA {number}"))).collect();
    let bundles = authorities.iter().enumerate().map(|(number, authority)| {
        json!({"apiVersion": "certificates.k8s.io/v1", "kind": "ClusterTrustBundle",
            "metadata": {"name": bundle_name(number), "labels": {"pair": (number / 2).to_string()}},
            "spec": {"signerName": SIGNER, "trustBundle": authority.pem}})
        .to_string()
    });
    cluster.kubectl_with("create --validate=false -f -", &bundles.collect::<String>());

    // The cluster's own bundle has another signer, so no selection below may include it.
    until("the bundle of the API server's CA", || {
        cluster.kubectl("get clustertrustbundles -o name").contains("kube-apiserver-serving").then_some(())
    });
    each_volume_has_the_bundles_that_it_selects(&namespace, &authorities);
    a_missing_bundle_keeps_its_pod_from_starting(&namespace);
    lifetimes_out_of_range_are_refused(&namespace);

    start_server_and_client(&namespace, &authorities[0]);
    pods_authenticate_each_other(&namespace);
    certificates_have_the_requested_lifetime(&namespace);
    annotations_reach_the_signer(&namespace);
}

fn each_volume_has_the_bundles_that_it_selects(namespace: &Namespace<'_>, authorities: &[Certificate]) {
    let pair = |pair: &str| json!({"matchLabels": {"pair": pair}});
    let mut cases = vec![
        (json!({"signerName": SIGNER, "labelSelector": {}}), 0..authorities.len()),
        (json!({"signerName": SIGNER, "labelSelector": pair("1")}), 2..4),
        (json!({"signerName": SIGNER, "labelSelector": pair("none"), "optional": true}), 0..0),
        (json!({"signerName": SIGNER, "optional": true}), 0..0),
        (json!({"name": "absent", "optional": true}), 0..0),
    ];
    cases.extend(
        (0..authorities.len()).map(|number| (json!({"name": bundle_name(number)}), number..number + 1)),
    );

    let sources: Vec<Value> = cases.iter().map(|(selection, _)| bundle(selection.clone())).collect();
    namespace.apply(&pod("reader", "sleep 600", &sources));
    namespace.wait("condition=Ready", "pod/reader");

    let script =
        format!("set -e; for i in $(seq 0 {}); do echo @; cat /jail/$i/ca.pem; done", cases.len() - 1);
    let output = namespace.exec("reader", &script);
    let files: Vec<&str> = output.split('@').skip(1).collect();
    assert_eq!(files.len(), cases.len());
    for (file, (selection, wanted)) in files.into_iter().zip(cases) {
        assert_eq!(file.matches("BEGIN CERTIFICATE").count(), wanted.len(), "{selection}");
        assert!(
            authorities[wanted].iter().all(|authority| file.contains(authority.pem.trim())),
            "{selection}"
        );
    }
}

fn a_missing_bundle_keeps_its_pod_from_starting(namespace: &Namespace<'_>) {
    for (name, selection, why) in [
        ("by-name", json!({"name": "absent"}), "not found"),
        ("by-signer", json!({"signerName": "example.com/absent", "labelSelector": {}}), "matched zero"),
    ] {
        namespace.apply(&pod(name, "sleep 600", &[bundle(selection)]));
        let events = format!("get events --field-selector=reason=FailedMount,involvedObject.name={name}");
        until("the failed mount", || namespace.kubectl(&events).contains(why).then_some(()));
        assert_eq!(namespace.field(&format!("pod/{name}"), "{.status.phase}"), "Pending");
    }
}

fn lifetimes_out_of_range_are_refused(namespace: &Namespace<'_>) {
    let file = namespace.cluster.directory.join("refused.json");
    for seconds in [HOUR - 1, 91 * 24 * HOUR + 1] {
        let manifest = pod("refused", "true", &[certificate(Some(seconds), json!({}))]);
        std::fs::write(&file, manifest).expect("write the manifest");
        let refusal =
            namespace.cluster.kubectl_fails(&format!("-n {} create -f {}", namespace.name, file.display()));
        assert!(refusal.contains("maxExpirationSeconds: Invalid value"), "{refusal}");
    }
}

fn start_server_and_client(namespace: &Namespace<'_>, authority: &Certificate) {
    let trust = bundle(json!({"name": bundle_name(0)}));
    let serve = format!(
        "{OPENSSL} s_server -accept 8443 -www -cert /0/own.pem -CAfile /1/ca.pem -Verify 1 -verify_return_error"
    );
    namespace.apply(&pod("server", &serve, &[certificate(None, json!({})), trust.clone()]));
    namespace.apply(&pod(
        "client",
        "sleep 600",
        &[certificate(Some(HOUR), json!({PATH_ANNOTATION: "chosen"})), trust],
    ));

    let requests: [PodCertificateRequest; 2] = until("the requests of both pods", || {
        let list: Value =
            serde_json::from_str(&namespace.kubectl("get podcertificaterequests -o json")).ok()?;
        apimachinery::object::typed(&list["items"]).ok()
    });
    requests.iter().for_each(|request| answer(authority, namespace, request));
    namespace.wait("condition=Ready", "pod/server pod/client");
}

fn pods_authenticate_each_other(namespace: &Namespace<'_>) {
    let address = namespace.field("pod/server", "{.status.podIP}");
    let fetch = |identity: &str| {
        let connect = format!(
            "{OPENSSL} s_client -quiet -connect {address}:8443 -CAfile /1/ca.pem -verify_return_error"
        );
        namespace
            .exec("client", &format!("echo 'GET / HTTP/1.0' | timeout 20 {connect} {identity} 2>&1; true"))
    };

    // The page describes the client's certificate.
    until("the server's page", || fetch("-cert /0/own.pem").contains("CN=client").then_some(()));
    let refusal = fetch("");
    assert!(refusal.contains("certificate required"), "{refusal}");
}

fn certificates_have_the_requested_lifetime(namespace: &Namespace<'_>) {
    for (pod, seconds) in [("server", 24 * HOUR), ("client", HOUR)] {
        let dates =
            namespace.exec(pod, &format!("{OPENSSL} x509 -in /0/own.pem -noout -dates -dateopt iso_8601"));
        let dates: Vec<Timestamp> =
            dates.lines().filter_map(|line| line.split_once('=')?.1.parse().ok()).collect();
        assert_eq!(dates[1].duration_since(dates[0]).as_secs(), seconds, "{pod}");
    }
}

fn annotations_reach_the_signer(namespace: &Namespace<'_>) {
    let names =
        namespace.exec("client", &format!("{OPENSSL} x509 -in /0/own.pem -noout -ext subjectAltName"));
    assert!(names.contains("URI:spiffe://example.com/chosen"), "{names}");
}
