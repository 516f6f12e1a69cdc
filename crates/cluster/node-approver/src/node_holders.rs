//! Records which machine holds a node's name. [`node_holder`] describes how the API server uses the records.

use client::Client;
use jiff::Timestamp;
use joining::node_certificate::NODE_SIGNER;
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{ObjectMeta, Patch, PatchParams, PostParams};
use kube_apiserver::authentication::node_holder::{self, Holder};
use serde_json::json;
use x509::Certificate;

/// Gives a name to `holder`. A failure does not stop the join: the admission webhook that fails the write may be waiting
/// for this very node.
pub async fn record(admin: &Client, node: &str, holder: &Holder) {
    let name = node_holder::record_name(node);
    let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": holder.to_data()});

    let records = admin.namespaced::<ConfigMap>(node_holder::NAMESPACE);
    if let Err(error) =
        records.patch(&name, &PatchParams::apply("isopod").force(), &Patch::Apply(object)).await
    {
        tracing::warn!(node, %error, "failed to record a node's key, so earlier machines of that name keep their access");
    }
}

/// Records a renewed certificate as the node's newest. Also adds its key to the valid ones, if a signer with a slow
/// clock has dated it before the node's join.
pub async fn keep_renewal(admin: &Client, csr: &CertificateSigningRequest) -> kube::Result<()> {
    let Some((node, certificate)) = renewal(csr) else { return Ok(()) };
    let Some(requested) = &csr.metadata.creation_timestamp else { return Ok(()) };
    let name = node_holder::record_name(node);
    let records = admin.namespaced::<ConfigMap>(node_holder::NAMESPACE);

    let Some(mut record) = records.get_opt(&name).await? else {
        // The join was not recorded, so the record refuses no earlier certificate that is still valid.
        let holder = Holder::since(Timestamp::UNIX_EPOCH).with_renewal(requested.0, &certificate.public_key);
        let metadata = ObjectMeta { name: Some(name), ..ObjectMeta::default() };
        let record = ConfigMap { metadata, data: Some(holder.to_data()), ..ConfigMap::default() };
        return records.create(&PostParams::default(), &record).await.map(drop);
    };
    let Some(mut holder) = record.data.as_ref().and_then(Holder::from_data) else { return Ok(()) };

    // Earlier requests, also those of an earlier machine, stay in the store for an hour.
    let revision = |metadata: &ObjectMeta| metadata.resource_version.as_ref()?.parse::<u64>().ok();
    if revision(&csr.metadata) < revision(&record.metadata) {
        return Ok(());
    }

    if !holder.owns(&certificate) {
        holder = holder.with_key(&certificate.public_key);
    }
    record.data = Some(holder.with_renewal(requested.0, &certificate.public_key).to_data());
    records.replace(&name, &PostParams::default(), &record).await.map(drop)
}

/// The node that has requested a client certificate for itself, and that certificate once it is issued.
fn renewal(csr: &CertificateSigningRequest) -> Option<(&str, Certificate)> {
    let user = csr.spec.username.as_ref().filter(|_| csr.spec.signer_name == NODE_SIGNER)?;
    let issued = csr.status.as_ref()?.certificate.as_ref()?;
    let blocks = x509::pem::blocks(std::str::from_utf8(&issued.0).ok()?);
    Some((user.strip_prefix("system:node:")?, Certificate::parse(&blocks.first()?.der).ok()?))
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;
    use two_servers::TwoServers;

    use super::*;

    /// A request of node `n`, with a certificate that begins in `year`.
    fn issued(year: i32, revision: u64) -> CertificateSigningRequest {
        let pem = fixtures::Draft::default().valid_from(year).self_signed().pem;

        let requested = format!("{year}-01-01T00:00:00Z");
        let csr = json!({"metadata": {"resourceVersion": revision.to_string(), "creationTimestamp": requested},
            "spec": {"request": "", "signerName": NODE_SIGNER, "username": "system:node:n"},
            "status": {"certificate": ByteString(pem.into_bytes())}});
        apimachinery::object::typed(&csr).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_name_belongs_to_the_key_that_joined_last_and_to_its_renewals() {
        let servers = TwoServers::start().await;
        let admin = &servers.admin;
        let is_valid = async |csr: &CertificateSigningRequest| {
            let records = admin.namespaced::<ConfigMap>(node_holder::NAMESPACE);
            let record = records.get(&node_holder::record_name("n")).await.unwrap();
            Holder::from_data(&record.data.unwrap()).unwrap().owns(&renewal(csr).unwrap().1)
        };

        let [old, new] = [(); 2].map(|()| issued(2020, 1));
        for csr in [&old, &new] {
            let holder = Holder::since("2026-01-01T00:00:00Z".parse().unwrap());
            record(admin, "n", &holder.with_key(&renewal(csr).unwrap().1.public_key)).await;
        }
        keep_renewal(admin, &old).await.unwrap();
        assert!(!is_valid(&old).await);
        assert!(is_valid(&issued(2027, 1)).await, "a restored store knows nothing of later renewals");

        let misdated = issued(2020, u64::MAX);
        keep_renewal(admin, &misdated).await.unwrap();
        assert!(is_valid(&misdated).await);
        assert!(is_valid(&new).await, "a node may lose power before it has saved its renewal");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_renewal_supersedes_the_earlier_certificates_even_without_a_recorded_join() {
        let servers = TwoServers::start().await;
        let records = servers.admin.namespaced::<ConfigMap>(node_holder::NAMESPACE);
        let all = [2026, 2027, 2028].map(|year| issued(year, u64::MAX));

        for latest in 1..all.len() {
            keep_renewal(&servers.admin, &all[latest]).await.unwrap();
            let record = records.get(&node_holder::record_name("n")).await.unwrap();
            let holder = Holder::from_data(&record.data.unwrap()).unwrap();

            for (index, csr) in all.iter().enumerate() {
                let (_, certificate) = renewal(csr).unwrap();
                assert!(holder.owns(&certificate));
                assert_eq!(holder.has_renewed(&certificate), index < latest, "{index} after {latest}");
            }
        }
    }
}
