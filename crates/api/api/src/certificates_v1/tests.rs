use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, PublicKeyData as _, SigningKey as _};
use serde_json::{Value, json};

use super::{GROUP, pod_request, trust_bundle};
use crate::check::Errors;
use crate::path::Path;

/// Expects no error if `want` is empty, and else one that contains it.
#[track_caller]
fn expect(errors: &Errors, want: &str) {
    match &errors[..] {
        [] => assert_eq!(want, ""),
        [one] => assert!(!want.is_empty() && one.to_string().contains(want), "{want}: {one}"),
        _ => panic!("{want}: {errors:?}"),
    }
}

/// It is valid on 1 January 2026.
fn certificate(key: &KeyPair, name: &str, is_ca: IsCa) -> String {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.is_ca = is_ca;
    params.not_before = rcgen::date_time_ymd(2026, 1, 1);
    params.not_after = rcgen::date_time_ymd(2026, 1, 2);
    params.self_signed(key).unwrap().pem()
}

fn changed(object: &Value, part: &str, changes: Value) -> Value {
    let mut object = object.clone();
    object[part].as_object_mut().unwrap().extend(changes.as_object().unwrap().clone());
    object
}

fn request(key: &KeyPair) -> Value {
    let stub = CertificateParams::default().serialize_request(key).unwrap();
    let mut request = json!({"status": {}, "spec": {"signerName": "example.com/a", "podName": "p", "podUID": "1",
        "serviceAccountName": "s", "serviceAccountUID": "2", "nodeName": "n", "nodeUID": "3",
        "stubPKCS10Request": STANDARD.encode(stub.der())}});
    pod_request::defaults(&mut request);
    request
}

#[test]
fn a_bundle_holds_distinct_authorities_under_its_signers_name() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let ca = certificate(&key, "ca", IsCa::Ca(BasicConstraints::Unconstrained));
    let bundle = |name: &str, signer: &str, text: &str| json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": text}});
    for (name, signer, text, want) in [
        ("b", "", format!("comment\n{ca}"), ""),
        ("example.com:a:b", "example.com/a", ca.clone(), ""),
        ("example.com:a:b", "", ca.clone(), "without signer name"),
        ("example.com:a:b", "example.com/z", ca.clone(), "prefix example.com:z:"),
        ("b", "", "text".to_owned(), "at least one"),
        ("b", "", ca.repeat(2), "indices [0 1]"),
        ("b", "", format!("{ca}{}", key.serialize_pem()), "entry 1 has bad block type"),
        ("b", "", ca.replacen('\n', "\nNote: x\n\n", 1), "headers"),
        ("b", "", certificate(&key, "leaf", IsCa::NoCa), "CA bit"),
        ("b", "", x509::pem::encode("CERTIFICATE", b"x"), "does not parse"),
        ("b", "", " ".repeat(2 << 20), "Too long"),
    ] {
        expect(&crate::strategy(GROUP, "clustertrustbundles").validate(&bundle(name, signer, &text)), want);
    }

    expect(
        &trust_bundle::validate_update(&bundle("b", "", &ca), &bundle("b", "example.com/a", &ca)),
        "immutable",
    );
}

#[test]
fn a_request_proves_that_its_sender_holds_the_key() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let valid = request(&key);
    let mut forged = STANDARD.decode(valid["spec"]["stubPKCS10Request"].as_str().unwrap()).unwrap();
    *forged.last_mut().unwrap() ^= 1;
    let signed = |uid: &str| {
        json!({"stubPKCS10Request": null, "pkixPublicKey": STANDARD.encode(key.subject_public_key_info()),
            "proofOfPossession": STANDARD.encode(key.sign(uid.as_bytes()).unwrap())})
    };
    for (changes, want) in [
        (json!({}), ""),
        (signed("1"), ""),
        (signed("another"), "could not verify"),
        (json!({"stubPKCS10Request": STANDARD.encode(forged)}), "invalid signature"),
        (json!({"stubPKCS10Request": "YQ=="}), "valid PKCS#10"),
        (json!({"pkixPublicKey": "YQ=="}), "exactly one"),
        (json!({"nodeUID": ""}), "must not be empty"),
        (json!({"maxExpirationSeconds": 3599}), "[3600, 7862400]"),
        (json!({"maxExpirationSeconds": 86401, "signerName": "a.kubernetes.io/b"}), "[3600, 86400]"),
        (json!({"unverifiedUserAnnotations": {"plain": ""}}), "domain-prefixed"),
    ] {
        expect(&pod_request::validate(&changed(&valid, "spec", changes)), want);
    }

    expect(
        &pod_request::validate_update(&changed(&valid, "spec", json!({"podName": "q"})), &valid),
        "immutable",
    );
}

#[test]
fn a_request_is_answered_once_and_with_a_certificate_that_fits() {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let pending = request(&key);
    let condition = |kind: &str| json!({"type": kind, "status": "True", "reason": "R", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    let status = json!({"conditions": [condition("Issued")], "certificateChain": certificate(&key, "a", IsCa::NoCa),
        "notBefore": "2026-01-01T00:00:00Z", "beginRefreshAt": "2026-01-01T12:00:00Z", "notAfter": "2026-01-02T00:00:00Z"});
    let issued = changed(&pending, "status", status);
    let foreign =
        certificate(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), "a", IsCa::NoCa);
    for (changes, want) in [
        (json!({}), ""),
        (json!({"certificateChain": foreign}), "requested public key"),
        (json!({"certificateChain": ""}), "at least one"),
        (json!({"certificateChain": certificate(&key, "a..b", IsCa::NoCa)}), "'..'"),
        (json!({"notBefore": null}), "must be present"),
        (json!({"notAfter": "2026-01-03T00:00:00Z"}), "NotAfter time"),
        (json!({"beginRefreshAt": "2026-01-01T00:09:59Z"}), "minutes after"),
        (json!({"beginRefreshAt": "2026-01-01T23:50:01Z"}), "minutes before"),
        (json!({"conditions": []}), "unless transitioning"),
        (json!({"conditions": [condition("Denied")]}), "must be empty"),
        (json!({"conditions": [condition("Approved")]}), "Unsupported value"),
        (json!({"conditions": [condition("Issued"), condition("Failed")]}), "at most one"),
    ] {
        expect(&pod_request::validate_status_update(&changed(&issued, "status", changes), &pending), want);
    }

    let too_long = changed(&issued, "spec", json!({"maxExpirationSeconds": 3600}));
    expect(&pod_request::validate_status_update(&too_long, &pending), "lifetime must be <=");
    let denied = changed(&pending, "status", json!({"conditions": [condition("Denied")]}));
    expect(&pod_request::validate_status_update(&denied, &pending), "");
    expect(&pod_request::validate_status_update(&issued, &denied), "immutable after");
    expect(&pod_request::validate_status_update(&issued, &issued), "");
}

#[test]
fn projected_sources_name_valid_signers_and_lifetimes() {
    let path = Path::new("source");
    for (source, want) in [
        (json!({"name": "example.com:a:b"}), ""),
        (json!({"name": "example.com:a:B"}), "not a valid"),
        (json!({"signerName": format!("example.com/{}", "a".repeat(100))}), ""),
        (json!({"signerName": "a"}), "fully qualified"),
    ] {
        let mut errors = Errors::new();
        trust_bundle::projection(&mut errors, &source, &path);
        expect(&errors, want);
    }

    for (seconds, want) in [(3600, ""), (3599, ">= 3600"), (7_862_401, "<= 7862400")] {
        let mut errors = Errors::new();
        let source =
            json!({"signerName": "example.com/a", "keyType": "ED25519", "maxExpirationSeconds": seconds});
        pod_request::projection(&mut errors, &source, &path);
        expect(&errors, want);
    }
}
