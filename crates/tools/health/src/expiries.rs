//! Credentials that expire soon and cannot renew themselves.

use client::JsonApi;
use ingress::private_ca::{CONFIG_MAP, EARLIER_EXPIRES, earlier_expiry};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::ConfigMap;
use membership::expiries::{CA, Expiry, FILE, KUBECONFIG};
use serde_json::Value;
use why::{Object, Step};

use crate::findings::Findings;

/// How long before its end a credential is announced.
pub const NOTICE: SignedDuration = SignedDuration::from_hours(30 * 24);
/// Begins the keys of the notices.
pub(crate) const PREFIX: &str = "expiry/";
const PRIVATE_CA: &str = "private-ca-expiring";

/// The problem that `expiry` is.
pub fn step(expiry: &Expiry, now: Timestamp) -> Step {
    let (cause, kind) = match expiry.cause.as_str() {
        KUBECONFIG => (KUBECONFIG, "Kubeconfig"),
        CA => (CA, "CA"),
        FILE => (FILE, "File"),
        PRIVATE_CA => (PRIVATE_CA, "CA"),
        // A server of a later release may know more.
        _ => ("credential-expiring", "Credential"),
    };

    let Expiry { name, subject, expires, remedy, details, .. } = expiry;
    let verb = if *expires < now { "expired" } else { "expires" };
    let text = format!("{subject} {verb} on {}; {remedy}.", expires.strftime("%F"));
    Step::broken(cause, Object::new(kind, None, name), text).fix(details.as_str())
}

/// Adds what the servers have reported, once each, unless the namespace `kube-system` silences its cause.
pub(crate) fn add(findings: &mut Findings, expiries: &[Expiry], system_namespace: &Value) {
    for expiry in expiries {
        let key = format!("{PREFIX}{}/{}/", expiry.cause, expiry.name);
        if !findings.notices.problems.contains_key(&key)
            && !crate::tasks::is_silenced(system_namespace, &expiry.cause)
        {
            findings.add(key, step(expiry, Timestamp::now()));
        }
    }
}

/// The Ingress' private CA renews itself, but not the copies of its certificate in browsers.
pub(crate) async fn of_private_ca(api: &JsonApi, findings: &mut Findings) -> Option<Expiry> {
    let answer = api.find_object::<ConfigMap>(Some("kube-system"), CONFIG_MAP).await;
    let published = findings.read("private CA", &format!("{PREFIX}{PRIVATE_CA}/"), answer)??;
    let expires = earlier_expiry(&published)?;

    let left = expires.duration_since(Timestamp::now());
    (left.is_positive() && left < NOTICE).then(|| Expiry {
        cause: PRIVATE_CA.into(),
        name: CONFIG_MAP.into(),
        subject: "An earlier certificate of the private CA".into(),
        expires,
        remedy: "import the output of isopod private-ca into your browsers and devices".into(),
        details: format!(
            "Then run: kubectl annotate -n kube-system configmap {CONFIG_MAP} {EARLIER_EXPIRES}-"
        ),
    })
}
