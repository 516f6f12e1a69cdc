//! Refuses to restore a whole cluster while the cluster that was backed up still runs. Its nodes would not report to the
//! copy, so the copy would take them for lost, and run every workload a second time with the real Secrets.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Result, bail};
use application::advice;
use base64::prelude::*;
use futures::future::join_all;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use recovery::object;
use recovery::wait::Wait;
use serde_json::{Value, json};

use super::source::{Source, read_objects};

/// A machine that is lost does not answer at all, so this delays the restore after a real loss.
const READY_WITHIN: Duration = Duration::from_secs(5);

/// The API servers of a cluster, as one of its backups has them.
#[derive(Default)]
struct SavedServers {
    addresses: BTreeSet<SocketAddr>,
    /// The cluster's CAs in PEM, which tell its servers from whatever has their addresses by now.
    authorities: String,
}

/// Fails if a server of the backup's cluster is ready. This machine's own server must be stopped.
pub fn check_is_stopped(source: &Source<'_>) -> Result<()> {
    let mut objects = source.objects(describes_servers)?;

    // Since an old backup, the cluster may have got other addresses and another CA. A damaged newer backup is a reason
    // to restore an old one, and must not prevent that.
    let root = source.backup.lineage.root();
    let newest = source.catalog.of_whole_clusters().rfind(|other| other.lineage.root() == root);
    if let Some(newest) = newest.filter(|newest| newest.name != source.backup.name) {
        objects.extend(read_objects(source.restic, newest, describes_servers).unwrap_or_default());
    }

    if let Some(address) = SavedServers::from_objects(&objects)?.find_running().wait()? {
        bail!(
            "nothing was changed: the cluster of this backup still runs, with a server at {address}, so its \
             applications would run twice. To move the cluster here, first run isopod down on each of its servers. To \
             test the backup, run on that server: {}",
            advice::isopod("backup restore latest -n NAMESPACE --into NEW-NAME")
        );
    }
    Ok(())
}

/// The address of a running server among a cluster's saved `endpoints`, which are those of the Service `kubernetes`.
/// `authorities` are the cluster's CAs in PEM.
pub async fn find_original(endpoints: &EndpointSlice, authorities: String) -> Result<Option<SocketAddr>> {
    let mut servers = SavedServers { authorities, ..SavedServers::default() };
    servers.add_addresses(endpoints);
    servers.find_running().await
}

fn describes_servers(saved: &Value) -> bool {
    object::namespace(saved) == "default"
        && matches!(
            (object::kind(saved), object::name(saved)),
            (("discovery.k8s.io", "EndpointSlice"), "kubernetes") | (("", "ConfigMap"), "kube-root-ca.crt")
        )
}

impl SavedServers {
    /// Reads the `objects` that [`describes_servers`] has selected.
    fn from_objects(objects: &[Value]) -> Result<SavedServers> {
        let mut servers = SavedServers::default();
        for saved in objects {
            if object::kind(saved) == ("", "ConfigMap") {
                let mut data = client::view::<ConfigMap>(saved)?.data.unwrap_or_default();
                servers.authorities.extend(data.remove("ca.crt").map(|pem| pem + "\n"));
                continue;
            }

            servers.add_addresses(&client::view::<EndpointSlice>(saved)?);
        }
        Ok(servers)
    }

    fn add_addresses(&mut self, slice: &EndpointSlice) {
        let hosts = slice.endpoints.iter().flatten().flat_map(|endpoint| &endpoint.addresses);
        for host in hosts.filter_map(|host| host.parse().ok()) {
            let ports = slice.ports.iter().flatten().filter_map(|port| u16::try_from(port.port?).ok());
            self.addresses.extend(ports.map(|port| SocketAddr::new(host, port)));
        }
    }

    /// The first address at which a server of the cluster runs.
    async fn find_running(&self) -> Result<Option<SocketAddr>> {
        if self.authorities.is_empty() {
            return Ok(None);
        }

        let answers = join_all(self.addresses.iter().map(|address| self.runs_at(*address))).await;
        for (address, runs) in self.addresses.iter().zip(answers) {
            if runs? {
                return Ok(Some(*address));
            }
        }
        Ok(None)
    }

    /// Asks without credentials, since the saved ones may have been revoked. A server that refuses such a request counts
    /// as running. One that has lost its quorum does not.
    async fn runs_at(&self, address: SocketAddr) -> Result<bool> {
        let cluster = json!({"server": format!("https://{address}"),
            "certificate-authority-data": BASE64_STANDARD.encode(&self.authorities)});
        let kubeconfig = json!({"apiVersion": "v1", "kind": "Config", "current-context": "saved",
            "clusters": [{"name": "saved", "cluster": cluster}],
            "users": [{"name": "anonymous", "user": {}}],
            "contexts": [{"name": "saved", "context": {"cluster": "saved", "user": "anonymous"}}]});
        let kubeconfig = client::kubeconfig::parse(kubeconfig.to_string().as_bytes())?;
        let server = client::connect(client::kubeconfig::config(kubeconfig).await?)?;

        let request = http::Request::get("/readyz").body(Vec::new())?;
        let answer = tokio::time::timeout(READY_WITHIN, server.request_text(request)).await;
        tracing::debug!(%address, ?answer, "asked a server of the backup's cluster whether it is ready");
        Ok(match answer {
            Ok(Ok(_)) => true,
            Ok(Err(kube::Error::Api(status))) => matches!(status.code, 401 | 403),
            Ok(Err(_)) | Err(_) => false,
        })
    }
}

#[cfg(test)]
mod tests {
    use fixtures::{Answer, Certificate, Service};

    use super::*;

    fn saved_servers(address: SocketAddr, authority: &str) -> SavedServers {
        let objects = [
            json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
                "metadata": {"namespace": "default", "name": "kubernetes"},
                "endpoints": [{"addresses": [address.ip()]}], "ports": [{"port": address.port()}]}),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "data": {"ca.crt": authority},
                "metadata": {"namespace": "default", "name": "kube-root-ca.crt"}}),
        ];
        assert!(objects.iter().all(describes_servers));
        SavedServers::from_objects(&objects).unwrap()
    }

    #[tokio::test]
    async fn a_server_with_the_backups_ca_runs_unless_it_says_that_it_is_not_ready() {
        for (code, runs) in [(200, true), (401, true), (500, false)] {
            let server = Service::https(move |_| Answer::code(code));
            let found = saved_servers(server.address, &server.authority).find_running().await.unwrap();
            assert_eq!(found, runs.then_some(server.address), "{code}");
        }
    }

    #[tokio::test]
    async fn a_lost_servers_address_may_be_unused_or_belong_to_another_cluster() {
        let stranger = Service::https(|_| Answer::code(200));
        let unused = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();

        for address in [stranger.address, unused] {
            let servers = saved_servers(address, &Certificate::ca("lost").pem);
            assert_eq!(servers.find_running().await.unwrap(), None);
        }
    }
}
