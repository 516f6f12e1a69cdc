//! What the kubernetes.io signers demand of a request.

use x509::Request;

use super::{CLIENT, CLIENT_KUBELET, KUBELET_SERVING, LEGACY};

/// Why a signer refuses a request.
#[derive(Debug, thiserror::Error)]
pub enum Unfit {
    #[error("subject organization is not system:nodes")]
    Organization,
    #[error("subject common name does not begin with system:node:")]
    CommonName,
    #[error("DNS or IP subjectAltName is required")]
    NoNames,
    #[error("{0} subjectAltNames are not allowed")]
    ForbiddenNames(&'static str),
    #[error("usages did not match [{}]", .0.join(" "))]
    Usages([&'static str; 3]),
    #[error("invalid usage for client certificate: {0}")]
    ClientUsage(String),
    #[error("missing required usage for client certificate: client auth")]
    NoClientAuth,
    #[error(transparent)]
    Signature(x509::Error),
}

/// Validates the request and usages for a signer; `None` for unknown signers.
pub fn fits(request: &Request, signer: &str, usages: &[String]) -> Option<Result<(), Unfit>> {
    let fits = match signer {
        KUBELET_SERVING => kubelet_serving(request, usages),
        CLIENT_KUBELET => kubelet_client(request, usages),
        CLIENT => client_usages(usages),
        LEGACY => Ok(()),
        _ => return None,
    };
    Some(fits.and_then(|()| request.check_signature().map_err(Unfit::Signature)))
}

fn of_node(request: &Request) -> Result<(), Unfit> {
    if !request.subject.organizations().eq(["system:nodes"]) {
        return Err(Unfit::Organization);
    }
    Ok(())
}

fn named_as_node(request: &Request) -> Result<(), Unfit> {
    if !request.subject.common_name().starts_with("system:node:") {
        return Err(Unfit::CommonName);
    }
    Ok(())
}

fn kubelet_serving(request: &Request, usages: &[String]) -> Result<(), Unfit> {
    let names = &request.names;
    of_node(request)?;
    if names.dns.is_empty() && names.addresses.is_empty() {
        return Err(Unfit::NoNames);
    }
    none(names.emails.len(), "Email")?;
    none(names.uris.len(), "URI")?;
    exactly(usages, "server auth")?;
    named_as_node(request)
}

fn kubelet_client(request: &Request, usages: &[String]) -> Result<(), Unfit> {
    let names = &request.names;
    of_node(request)?;
    none(names.dns.len(), "DNS")?;
    none(names.emails.len(), "Email")?;
    none(names.addresses.len(), "IP")?;
    none(names.uris.len(), "URI")?;
    named_as_node(request)?;
    exactly(usages, "client auth")
}

fn none(count: usize, kind: &'static str) -> Result<(), Unfit> {
    if count > 0 { Err(Unfit::ForbiddenNames(kind)) } else { Ok(()) }
}

/// Key encipherment is for RSA keys only, so it may be missing.
fn exactly(usages: &[String], auth: &'static str) -> Result<(), Unfit> {
    let has = |usage: &str| usages.iter().any(|u| u == usage);
    let known = ["digital signature", "key encipherment", auth];
    if has("digital signature") && has(auth) && usages.iter().all(|u| known.contains(&u.as_str())) {
        return Ok(());
    }
    let mut known = known;
    known.sort_unstable();
    Err(Unfit::Usages(known))
}

fn client_usages(usages: &[String]) -> Result<(), Unfit> {
    let other = usages
        .iter()
        .find(|u| !matches!(u.as_str(), "digital signature" | "key encipherment" | "client auth"));
    if let Some(other) = other {
        return Err(Unfit::ClientUsage(other.clone()));
    }
    if !usages.iter().any(|u| u == "client auth") {
        return Err(Unfit::NoClientAuth);
    }
    Ok(())
}
