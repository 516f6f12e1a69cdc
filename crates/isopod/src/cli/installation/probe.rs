//! A first request to the API server, and what its failure means.

use std::error::Error;
use std::io::{self, ErrorKind};
use std::net::IpAddr;
use std::time::Duration;

use jiff::Timestamp;
use local_cluster::list;
use rustls::CertificateError;
use terminal::command;

use super::{GET_KUBECONFIG, Outage};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

/// Succeeds if the server handles the request, even by denying it to this user.
pub async fn get(client: &kube::Client, path: &str) -> kube::Result<()> {
    let request = http::Request::get(path).body(Vec::new()).map_err(kube::Error::HttpError)?;
    match tokio::time::timeout(REQUEST_TIMEOUT, client.request_text(request)).await {
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 403 | 429) => Ok(()),
        Ok(answer) => answer.map(drop),
        Err(_) => Err(kube::Error::Service(io::Error::from(ErrorKind::TimedOut).into())),
    }
}

fn is_loopback(config: &kube::Config) -> bool {
    let host = config.cluster_url.host().unwrap_or_default().trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|address: IpAddr| address.is_loopback())
}

/// The outage if `config` leads to one of this machine's test clusters, none of whose nodes is on.
pub fn stopped_test_cluster(config: &kube::Config) -> Option<Outage> {
    let url = config.cluster_url.to_string();
    let mut plans = [list::all(), list::of_system()].into_iter().flatten().flatten();
    let plan = plans.find(|plan| plan.serves(&url) && plan.running_nodes() == 0)?;

    let sudo = if plan.is_rootless { "" } else { "sudo " };
    let up = match &plan.name {
        Some(name) => command!("isopod up --name", name),
        None => {
            command!("isopod up --data-dir", plan.data_dir.display(), "--run-dir", plan.run_dir.display())
        }
    };
    Some(Outage::new("connection-refused", "The test cluster is stopped.", format!("Start it: {sudo}{up}")))
}

pub fn explain(error: &kube::Error, config: &kube::Config) -> Outage {
    let url = config.cluster_url.to_string();
    let server = url.trim_end_matches('/');
    let transport = causes(error).find_map(|cause| cause.downcast_ref::<outbound::Error>());
    let tls = match transport {
        Some(outbound::Error::Tls(error)) => {
            error.get_ref().and_then(|cause| cause.downcast_ref::<rustls::Error>())
        }
        _ => None,
    };
    let is_refused = matches!(transport, Some(outbound::Error::Dial { error, .. }) if error.kind() == ErrorKind::ConnectionRefused);

    let outage = match (error, tls) {
        (kube::Error::Api(status), _) if status.code == 401 => return rejected(server, config),
        (kube::Error::Api(status), _) if status.code >= 500 => Outage::new(
            "server-failing",
            format!(
                "The API server at {server}, or a proxy before it, answers with the error {}.",
                status.code
            ),
            "Run sudo isopod status and sudo isopod logs on a server.",
        ),
        (_, Some(rustls::Error::InvalidCertificate(problem))) => untrusted(server, problem),
        _ if matches!((error, transport), (kube::Error::Api(_), _) | (_, Some(outbound::Error::NotTls))) => {
            Outage::new(
                "not-an-api-server",
                format!("What answers at {server} is not an API server."),
                "Correct the server's address and port in the kubeconfig.",
            )
        }
        _ if matches!(transport, Some(outbound::Error::HandshakeTimeout)) => Outage::new(
            "server-silent",
            format!("The API server at {server} accepts connections, but does not answer."),
            "Check its machine's load, memory and disk, and sudo isopod logs. Over a VPN, check the MTU.",
        ),
        _ if is_refused && is_loopback(config) => Outage::new(
            "connection-refused",
            format!("Nothing listens at {server}: the cluster is not running on this machine."),
            "Start it with sudo isopod up, and its --name or --data-dir if it has one. If it runs on another \
             machine, put that machine's address into the kubeconfig, or open your tunnel to it.",
        ),
        _ if is_refused => Outage::new(
            "connection-refused",
            format!("{server} refuses connections: the server is not running, or a firewall rejects them."),
            "Run sudo isopod why on the server. If it works there, check the address and the firewall.",
        ),
        _ => Outage::new(
            "unreachable",
            format!("The API server at {server} cannot be reached."),
            "Check that the server's machine is on and still has this name or address, and that no firewall or \
             VPN is in the way. Then run sudo isopod why on the server.",
        ),
    };
    outage.with([detail(error)])
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

fn detail(error: &kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message.clone(),
        error => causes(error).last().map(|cause| cause.to_string()).unwrap_or_default(),
    }
}

fn untrusted(server: &str, problem: &CertificateError) -> Outage {
    match problem {
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => Outage::new(
            "wrong-server-name",
            format!("The certificate of {server} is not for this name or address."),
            "Add the name or address to the server's --tls-san, and restart the server.",
        ),
        CertificateError::ExpiredContext { .. } | CertificateError::NotValidYetContext { .. } => Outage::new(
            "server-certificate-expired",
            format!("The certificate of {server}, or its CA, is not valid now, at {:.0}.", Timestamp::now()),
            "Check the clocks of both machines, then run sudo isopod certificates check on the server.",
        ),
        _ => Outage::new(
            "foreign-kubeconfig",
            format!("The kubeconfig is of another cluster than the one at {server}, or that has a new CA."),
            GET_KUBECONFIG,
        ),
    }
}

fn rejected(server: &str, config: &kube::Config) -> Outage {
    let expiry = super::expiry::certificate(config).and_then(|certificate| pki::expires(&certificate));
    match expiry.filter(|expiry| *expiry < Timestamp::now()) {
        Some(expiry) => Outage::new(
            "expired-kubeconfig",
            format!("The kubeconfig's certificate expired on {}.", expiry.strftime("%F at %R UTC")),
            GET_KUBECONFIG,
        ),
        None => Outage::new(
            "credentials-rejected",
            format!(
                "{server} rejects the kubeconfig's credentials: they are expired, revoked or of another cluster."
            ),
            GET_KUBECONFIG,
        ),
    }
}
