//! What the kubernetes.io signers demand of a request.

use x509::Request;

use super::{CLIENT, CLIENT_KUBELET, KUBELET_SERVING, LEGACY};

/// Validates the request and usages for a signer; `None` for unknown signers.
pub fn fits(request: &Request, signer: &str, usages: &[String]) -> Option<Result<(), String>> {
    let fits = match signer {
        KUBELET_SERVING => kubelet_serving(request, usages),
        CLIENT_KUBELET => kubelet_client(request, usages),
        CLIENT => client_usages(usages),
        LEGACY => Ok(()),
        _ => return None,
    };
    Some(fits.and_then(|()| request.check_signature().map_err(|why| why.to_string())))
}

fn of_node(request: &Request) -> Result<(), String> {
    if !request.subject.organizations().eq(["system:nodes"]) {
        return Err("subject organization is not system:nodes".into());
    }
    Ok(())
}

fn named_as_node(request: &Request) -> Result<(), String> {
    if !request.subject.common_name().starts_with("system:node:") {
        return Err("subject common name does not begin with system:node:".into());
    }
    Ok(())
}

fn kubelet_serving(request: &Request, usages: &[String]) -> Result<(), String> {
    let names = &request.names;
    of_node(request)?;
    if names.dns.is_empty() && names.addresses.is_empty() {
        return Err("DNS or IP subjectAltName is required".into());
    }
    none(names.emails.len(), "Email")?;
    none(names.uris.len(), "URI")?;
    exactly(usages, "server auth")?;
    named_as_node(request)
}

fn kubelet_client(request: &Request, usages: &[String]) -> Result<(), String> {
    let names = &request.names;
    of_node(request)?;
    none(names.dns.len(), "DNS")?;
    none(names.emails.len(), "Email")?;
    none(names.addresses.len(), "IP")?;
    none(names.uris.len(), "URI")?;
    named_as_node(request)?;
    exactly(usages, "client auth")
}

fn none(count: usize, what: &str) -> Result<(), String> {
    if count > 0 { Err(format!("{what} subjectAltNames are not allowed")) } else { Ok(()) }
}

/// Key encipherment is for RSA keys only, so it may be missing.
fn exactly(usages: &[String], auth: &str) -> Result<(), String> {
    let has = |usage: &str| usages.iter().any(|u| u == usage);
    let known = ["digital signature", "key encipherment", auth];
    if has("digital signature") && has(auth) && usages.iter().all(|u| known.contains(&u.as_str())) {
        return Ok(());
    }
    let mut known = known;
    known.sort_unstable();
    Err(format!("usages did not match [{}]", known.join(" ")))
}

fn client_usages(usages: &[String]) -> Result<(), String> {
    let other = usages
        .iter()
        .find(|u| !matches!(u.as_str(), "digital signature" | "key encipherment" | "client auth"));
    if let Some(other) = other {
        return Err(format!("invalid usage for client certificate: {other}"));
    }
    if !usages.iter().any(|u| u == "client auth") {
        return Err("missing required usage for client certificate: client auth".into());
    }
    Ok(())
}
