//! Waits until each `--host` has a certificate: one that the cluster holds, one by ACME, or one of its private CA.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use client::{JsonApi, Selection};
use ingress::{HttpsOverview, private_ca};
use k8s_openapi::api::core::v1::{Event, Secret};
use k8s_openapi::api::networking::v1::IngressClass;
use serde_json::json;

use super::changes::{POLL_INTERVAL, explain};
use super::project::Namespace;
use crate::model::Site;
use crate::object::Object;

const CERTIFICATE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long the published overview may lag behind a new setting.
const OVERVIEW_LAG: Duration = Duration::from_secs(6);

/// What has become of a host's certificate.
#[derive(Debug, PartialEq)]
enum State {
    Ready {
        is_private: bool,
    },
    Awaited,
    /// Its order may wait for the DNS for longer than a user should.
    AwaitsWildcard,
    /// Nothing is going to issue or renew it, for this reason.
    Unavailable(String),
}

impl State {
    /// `secret` is the site's own. There is no overview until a server has published it.
    fn of(host: &str, secret: Option<&Secret>, overview: Option<&HttpsOverview>, now: i64) -> State {
        if overview.is_some_and(|overview| overview.covers(host, now)) {
            return State::Ready { is_private: false };
        }

        let names = overview.map(|overview| &overview.private_names);
        let gets_wildcard =
            names.is_some_and(|names| names.is_in_wildcard_domain(host) && !names.contains(host));
        match (secret.map(private_ca::has_issued), overview.and_then(|overview| overview.advice(host, now))) {
            (Some(is_private), None) | (Some(is_private @ false), Some(_)) => State::Ready { is_private },
            (_, Some(advice)) => State::Unavailable(advice),
            (None, None) if gets_wildcard => State::AwaitsWildcard,
            (None, None) => State::Awaited,
        }
    }
}

pub async fn builtin_class(api: &JsonApi) -> Result<Option<IngressClass>> {
    Ok(api.find_object(None, ingress::CLASS).await?)
}

fn secret_name(site: &Site) -> String {
    format!("{}-tls", site.host)
}

fn now() -> i64 {
    jiff::Timestamp::now().as_second()
}

/// Whether the latest that an Ingress has heard of its wildcard is not a failure. It hears nothing if the order had
/// begun before it was made.
fn is_order_under_way(events: &[Event]) -> bool {
    let latest = |reasons: &[&str]| {
        let found =
            events.iter().filter(|event| reasons.contains(&event.reason.as_deref().unwrap_or_default()));
        found.map(|event| event.last_timestamp.as_ref().map(|time| time.0)).max()
    };
    let failure = latest(&["CertificateFailed", "CertificateRefused"]);
    failure.is_none() || failure < latest(&["CertificateOrdered"])
}

/// Makes the cluster's private CA if this site is the first to need it. That comes before the Ingress, for which ACME
/// would otherwise place an order.
pub async fn prepare(namespace: &Namespace, site: &Site) -> Result<()> {
    let api = &namespace.api;
    let overview = private_ca::overview(api.kube()).await?.unwrap_or_default();
    let needs_ca = overview.private_ca.is_none()
        && overview.private_names.is_reserved(&site.host)
        && !overview.covers(&site.host, now())
        && api.find_object::<Secret>(Some(&namespace.name), &secret_name(site)).await?.is_none()
        && builtin_class(api).await?.is_some();

    if needs_ca {
        private_ca::create_if_unused(api.kube()).await?;
    }
    Ok(())
}

/// Returns whether the certificate is the private CA's.
pub async fn secure(namespace: &Namespace, site: &Site) -> Result<bool> {
    let api = &namespace.api;
    let host = &site.host;
    let name = secret_name(site);
    if builtin_class(api).await?.is_none() {
        terminal::note!(
            "note: the built-in Ingress is off. Put the certificate of {host} into the Secret {name}"
        );
        return Ok(false);
    }

    let begun = Instant::now();
    loop {
        let secret = api.find_object::<Secret>(Some(&namespace.name), &name).await?;
        let overview = private_ca::overview(api.kube()).await?;
        match State::of(host, secret.as_ref(), overview.as_ref(), now()) {
            State::Ready { is_private } => return Ok(is_private),
            // The site may be meant to work without one, such as behind a tunnel.
            State::Unavailable(advice) if begun.elapsed() >= OVERVIEW_LAG => {
                let consequence = match secret {
                    Some(_) => "has a certificate that is not going to be renewed",
                    None => "has no certificate, so browsers warn about it",
                };
                terminal::note!("warning: {host} {consequence}. {advice}");
                return Ok(false);
            }
            State::AwaitsWildcard if begun.elapsed() >= CERTIFICATE_TIMEOUT => {
                let about_site =
                    Selection::namespace(&namespace.name).with_fields(format!("involvedObject.name={host}"));
                if is_order_under_way(&api.list_objects::<Event>(&about_site).await?) {
                    terminal::note!(
                        "note: the certificate for {host} is being ordered, which can take some minutes. To follow \
                         it, run: isopod kubectl describe ingressclass {}",
                        ingress::CLASS
                    );
                    return Ok(false);
                }
            }
            State::Unavailable(_) | State::Awaited | State::AwaitsWildcard => {}
        }

        ensure!(
            begun.elapsed() < CERTIFICATE_TIMEOUT,
            "the project runs, but {host} has no certificate yet.\n{}",
            explain(api, &Object::new("networking.k8s.io/v1", "Ingress", &namespace.name, host, json!({})))
                .await
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn up_waits_only_for_a_certificate_that_something_is_going_to_issue() {
        let wildcard = json!({"secret": "kube-system/w", "isDefault": false, "isLabelled": true,
            "names": ["*.example.com"], "expires": 9, "leaf": ""});
        let overview = json!({"privateNames": {"listed": ["blog.lan"], "wildcardDomains": ["example.com"]}, "clusterCertificates": {"all": [wildcard]}});
        let overview: HttpsOverview = apimachinery::object::typed(&overview).unwrap();
        let private =
            json!({"metadata": {"annotations": {ingress::ISSUER_ANNOTATION: "Isopod private CA 1"}}});
        let private: Secret = apimachinery::object::typed(&private).unwrap();
        let users = Secret::default();

        for (host, secret, want) in [
            ("blog.lan", None, "Awaited"),
            ("blog.lan", Some(&private), "is_private: true"),
            ("wiki.lan", None, "isopod private-ca --widen"),
            ("wiki.lan", Some(&private), "isopod private-ca --widen"),
            ("wiki.lan", Some(&users), "is_private: false"),
            ("shop.example.com", None, "is_private: false"),
            ("example.com", None, "AwaitsWildcard"),
            ("a.shop.example.com", None, "can add shop.example.com"),
            ("shop.example.org", None, "--acme-email"),
        ] {
            let state = format!("{:?}", State::of(host, secret, Some(&overview), 0));
            assert!(state.contains(want), "{host}: {state}");
        }
        assert_eq!(State::of("wiki.lan", None, None, 0), State::Awaited);
    }

    #[test]
    fn a_slow_order_is_no_error_unless_it_has_failed() {
        for (reasons, want) in [
            ("Pending", true),
            ("Ordered", true),
            ("Ordered Failed Delayed", false),
            ("Failed Ordered", true),
            ("Refused", false),
        ] {
            let event = |(second, reason): (usize, &str)| -> Event {
                let time = format!("2030-01-01T00:00:0{second}Z");
                apimachinery::object::typed(
                    &json!({"reason": format!("Certificate{reason}"), "lastTimestamp": time}),
                )
                .unwrap()
            };
            let events = Vec::from_iter(reasons.split(' ').enumerate().map(event));
            assert_eq!(is_order_under_way(&events), want, "{reasons}");
        }
    }
}
