//! Lets a node whose certificate has expired, because the machine was off, ask for a new one.
//!
//! The node presents the expired certificate in the TLS handshake, which proves that it holds the key and cannot be
//! replayed. The certificate counts for [`PATH`] alone, and only if the cluster still takes it for that node's newest.

use apimachinery::clock::Clock;
use apimachinery::status::Status;
use apimachinery::user::UserInfo;
pub use client::node_identity::{CANNOT_RETURN, RETURN_PATH as PATH};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::coordination::v1::Lease;
use k8s_openapi::api::core::v1::Node;
use x509::Certificate;

use super::node_holder::{self, Holder};
use super::trust::Trust;
use crate::authorization::node::node_name;
use crate::interfaces::Objects;

/// How far the servers' clocks may differ.
const CLOCK_SLACK: SignedDuration = SignedDuration::from_mins(5);

/// What the cluster knows of a node.
struct Known {
    holder: Option<Holder>,
    /// When its Node was created; `None` if that is gone or being deleted.
    registered: Option<Timestamp>,
    /// When its kubelet last renewed its Lease, by a server's clock.
    last_heard: Option<Timestamp>,
}

/// The node that `chain` belongs to, or why it may not return. `None` unless the chain is that of a node, has expired,
/// and leads to a CA that is trusted now.
pub(super) fn authenticate(
    trust: &Trust,
    objects: &dyn Objects,
    chain: &[Vec<u8>],
) -> Option<Result<UserInfo, Status>> {
    let (user, certificate) = expired_node(trust, chain)?;
    let node = node_name(&user)?;
    let outcome = judge(node, &certificate, &Known::of(objects, node));
    Some(outcome.map(|()| user))
}

fn expired_node(trust: &Trust, chain: &[Vec<u8>]) -> Option<(UserInfo, Certificate)> {
    let verifier = trust.x509.as_ref()?;
    let certificate = Certificate::parse(chain.first()?).ok()?;
    let end = certificate.not_after;
    if end >= verifier.now() {
        return None;
    }

    let user = verifier.user_at(chain, &Clock::from_fn(move || end)).ok()?;
    (node_name(&user).is_some() && !trust.is_revoked(&user)).then_some((user, certificate))
}

fn judge(node: &str, certificate: &Certificate, known: &Known) -> Result<(), Status> {
    let refuse = |why: &str| {
        let message = format!("the certificate of node {node} has expired, and {why}");
        Err(Status { reason: CANNOT_RETURN.into(), message, ..Status::unauthorized() })
    };
    let is_after_expiry = |time: Timestamp| time.duration_since(certificate.not_after) > CLOCK_SLACK;

    let Some(holder) = &known.holder else { return refuse("the cluster has no record of its key") };
    if !holder.owns(certificate) {
        return Err(node_holder::replaced(node, holder));
    }
    if known.registered.is_none_or(is_after_expiry) {
        return refuse("its Node was deleted");
    }
    // The record may lack the renewal, but a node that outlived this certificate had another.
    if holder.has_renewed(certificate) || known.last_heard.is_some_and(is_after_expiry) {
        return refuse("the node has had a newer one");
    }
    Ok(())
}

impl Known {
    fn of(objects: &dyn Objects, name: &str) -> Known {
        let node = objects.get("", "nodes", "", name).and_then(|node| node.decode::<Node>().ok());
        let metadata = node.map(|node| node.metadata).filter(|node| node.deletion_timestamp.is_none());
        let lease = objects.get("coordination.k8s.io", "leases", "kube-node-lease", name);

        Known {
            holder: Holder::of(objects, name),
            registered: metadata.and_then(|node| Some(node.creation_timestamp?.0)),
            last_heard: lease.and_then(|lease| last_renewal(&lease.decode().ok()?)),
        }
    }
}

/// Not the time in the Lease's spec: that is by the node's clock, which may have been set before the servers'.
fn last_renewal(lease: &Lease) -> Option<Timestamp> {
    let writes = lease.metadata.managed_fields.iter().flatten();
    let renewals = writes.filter(|write| {
        write.fields_v1.as_ref().is_some_and(|fields| fields.0.pointer("/f:spec/f:renewTime").is_some())
    });
    renewals.filter_map(|write| Some(write.time.as_ref()?.0)).max()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use fixtures::Draft;
    use rcgen::{DnType, ExtendedKeyUsagePurpose};
    use serde_json::json;

    use super::*;
    use crate::authentication::x509::ClientCertificates;
    use crate::metrics::Families;

    fn year(number: i32) -> Timestamp {
        format!("{number}-01-01T00:00:00Z").parse().unwrap()
    }

    /// A client certificate of the node `shed` that lasts for the year `begin`.
    fn of_node(begin: i32) -> Draft {
        Draft::for_user("system:node:shed", "system:nodes").valid_from(begin).valid_until(begin + 1)
    }

    #[test]
    fn only_an_expired_client_certificate_of_a_node_from_a_trusted_ca_is_considered() {
        let trusted = fixtures::Certificate::ca("ca");
        let revoked = fixtures::Certificate::ca("ca");
        let clock = Clock::from_fn(|| year(2030));
        let trust = Trust {
            request_header: None,
            x509: Some(ClientCertificates::new(trusted.pem.as_bytes(), clock, &Families::default()).unwrap()),
            token_file: None,
            own_tokens: Default::default(),
            revocable: None,
        };
        let named = |kind: DnType, name: &str| {
            let mut draft = of_node(2027);
            draft.params.distinguished_name.push(kind, name);
            draft
        };
        let mut serving = of_node(2027);
        serving.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];

        for (case, draft, issuer, is_considered) in [
            ("expired", of_node(2027), &trusted, true),
            ("of a revoked or foreign CA", of_node(2027), &revoked, false),
            ("not valid yet", of_node(2031), &trusted, false),
            ("the serving certificate", serving, &trusted, false),
            ("of a user", named(DnType::CommonName, "isopod-admin"), &trusted, false),
            ("of a component", named(DnType::CommonName, "system:kube-proxy"), &trusted, false),
            ("of another group", named(DnType::OrganizationName, "system:masters"), &trusted, false),
        ] {
            let chain = [draft.signed_by(issuer).der.to_vec()];
            assert_eq!(expired_node(&trust, &chain).is_some(), is_considered, "{case}");
        }
        assert!(expired_node(&trust, &[]).is_none() && expired_node(&trust, &[b"junk".to_vec()]).is_none());
    }

    #[test]
    fn a_node_returns_only_with_its_newest_certificate_and_while_it_has_its_node() {
        let certificate = Certificate::parse(&of_node(2027).self_signed().der).unwrap();
        let key = &certificate.public_key[..];
        let joined = |number: i32, key: &[u8]| Holder::since(year(number)).with_key(key);
        let known = |holder: Holder| Known {
            holder: Some(holder),
            registered: Some(year(2026)),
            last_heard: Some("2027-06-01T00:00:00Z".parse().unwrap()),
        };
        let sound = || known(joined(2027, key));
        let renewed = |number: i32, key: &[u8]| known(joined(2026, b"first").with_renewal(year(number), key));

        for (case, known, refusal) in [
            ("the key of the join", sound(), None),
            ("the key of the latest renewal", renewed(2027, key), None),
            ("a renewal that was not recorded", known(joined(2026, b"first")), None),
            ("a renewal since the restored snapshot", renewed(2026, b"earlier"), None),
            ("a return whose answer was lost", renewed(2029, key), None),
            ("a node without a Lease", Known { last_heard: None, ..sound() }, None),
            ("no record", Known { holder: None, ..sound() }, Some("no record")),
            ("replaced", known(joined(2028, b"other")), Some("another machine joined")),
            (
                "replaced after a renewal",
                known(joined(2028, b"other").with_renewal(year(2027), key)),
                Some("another machine joined"),
            ),
            ("deleted", Known { registered: None, ..sound() }, Some("was deleted")),
            ("deleted and made anew", Known { registered: Some(year(2029)), ..sound() }, Some("was deleted")),
            ("renewed since", renewed(2028, b"later"), Some("a newer one")),
            ("heard since", Known { last_heard: Some(year(2029)), ..sound() }, Some("a newer one")),
        ] {
            match (judge("shed", &certificate, &known), refusal) {
                (Ok(()), None) => {}
                (Err(status), Some(words)) if status.code == 401 && status.message.contains(words) => {}
                (outcome, _) => panic!("{case}: {outcome:?}"),
            }
        }
    }

    #[test]
    fn stored_records_are_read_with_and_without_a_renewal() {
        let read = |data: &serde_json::Value| {
            let data: BTreeMap<String, String> = serde_json::from_value(data.clone()).unwrap();
            json!(Holder::from_data(&data).unwrap().to_data())
        };

        let present =
            json!({"joined": "2026-01-01T00:00:00Z", "keys": "0a", "renewed": "2026-09-01T00:00:00Z 0b"});
        assert_eq!(read(&present), present);
        let earlier = json!({"joined": "2026-01-01T00:00:00Z", "keys": "0a"});
        assert_eq!(read(&earlier), json!({"joined": "2026-01-01T00:00:00Z", "keys": "0a", "renewed": ""}));
    }

    #[test]
    fn only_a_renewal_of_the_lease_is_a_sign_of_life() {
        let writes = json!([
            {"time": year(2027), "fieldsV1": {"f:spec": {"f:renewTime": {}}}},
            {"time": year(2029), "fieldsV1": {"f:metadata": {"f:labels": {}}}},
        ]);
        let lease = serde_json::from_value(json!({"metadata": {"managedFields": writes}})).unwrap();
        assert_eq!(last_renewal(&lease), Some(year(2027)));
    }
}
