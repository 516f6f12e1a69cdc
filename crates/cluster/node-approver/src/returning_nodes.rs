//! Gives a node the successor of its client certificate, even if that has expired. [`returning_node`] decides whose
//! expired certificate counts.
//!
//! The request goes to the cluster's approver and signer in the node's name, as any renewal does.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use apimachinery::user::UserInfo;
use futures::FutureExt as _;
use in_process::Local;
use joining::identities::NODES;
use joining::node_certificate::{NODE_SIGNER, request_certificate};
use kube_apiserver::Handle;
use kube_apiserver::authentication::returning_node;
use kube_apiserver::server::Asked;
use tokio_util::sync::CancellationToken;

const ISSUED_WITHIN: Duration = Duration::from_secs(15);

/// Serves the route until `shutdown`.
pub fn serve(handle: &Handle, local: Local, shutdown: CancellationToken) {
    // The API server would never be dropped if its route owned a client of it.
    let owned = Arc::new(local);
    let local = Arc::downgrade(&owned);
    erased::spawn(shutdown.cancelled_owned().map(move |()| drop(owned)));

    let answer = move |asked: Asked| {
        let local = local.upgrade();
        async move {
            if asked.method != http::Method::POST {
                return Err(Status::no_such_method());
            }
            let request = own_request(&asked.user, &asked.body)?;
            let local = local.ok_or_else(|| Status::service_unavailable("the server is stopping"))?;

            let client = local.client(asked.user, "isopod").kube();
            let issued = request_certificate(&client, NODE_SIGNER, request, ISSUED_WITHIN).await;
            let certificate = issued.map_err(|error| Status::service_unavailable(format!("{error:#}")))?;
            Ok(("application/x-pem-file", certificate.into()))
        }
        .boxed()
    };
    handle.add_reader(returning_node::PATH, Box::new(answer));
}

/// The `body` as text, if it requests the client certificate of the node that `user` is, and nothing else.
fn own_request(user: &UserInfo, body: &[u8]) -> Result<String, Status> {
    let request = x509::Request::parse(body).map_err(|error| Status::bad_request(error.to_string()))?;

    let is_own = user.name.starts_with("system:node:")
        && user.in_group(NODES)
        && request.subject.common_name() == user.name
        && request.subject.organizations().eq([NODES])
        && request.names.issued().is_none()
        && request.ambiguity().is_none();
    if !is_own {
        let why = "only a node gets a certificate here, and only its own client certificate";
        return Err(Status::forbidden("certificatesigningrequests", "certificates.k8s.io", "", why));
    }
    Ok(String::from_utf8_lossy(body).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_gets_only_its_own_client_certificate() {
        const NODE: &str = "system:node:a";
        const MASTERS: &str = "system:masters";
        for (user, group, common_name, organizations, dns, refusal) in [
            (NODE, NODES, NODE, &[NODES][..], None, None),
            (NODE, NODES, "system:node:b", &[NODES], None, Some(403)),
            (NODE, NODES, NODE, &[NODES, MASTERS], None, Some(403)),
            (NODE, NODES, NODE, &[], None, Some(403)),
            (NODE, NODES, NODE, &[NODES], Some("a"), Some(403)),
            (NODE, NODES, "system:kube-proxy", &[], None, Some(403)),
            (NODE, MASTERS, NODE, &[NODES], None, Some(403)),
            ("ada", NODES, "ada", &[NODES], None, Some(403)),
        ] {
            let dns_names = &Vec::from_iter(dns.map(str::to_owned));
            let subject = pki::Subject { common_name, organizations, dns_names, ..Default::default() };
            let (request, _) = pki::request(&subject).unwrap();

            let outcome = own_request(&UserInfo::new(user, &[group]), request.as_bytes());
            assert_eq!(outcome.err().map(|status| status.code), refusal, "{user} {subject:?}");
        }
        assert_eq!(own_request(&UserInfo::new(NODE, &[NODES]), b"junk").unwrap_err().code, 400);
    }
}
