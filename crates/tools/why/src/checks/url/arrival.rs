//! The way from this machine to the cluster: the name, the connection and the certificate.

use std::net::{IpAddr, SocketAddr};

use application::browser::Url;
use x509_parser::extensions::ParsedExtension;

use super::objects::Target;
use crate::answer::{Step, Verdict};
use crate::browser::{Failure, Lookup, Outcome, Page, Visit};
use crate::chain::{Chain, broken, unknown};
use crate::checks::{certificates, ingresses};
use crate::facts::Flow;
use crate::words::{between, list};

/// No public DNS has these, so their users send requests to an address of their choice.
const RESERVED_DOMAINS: [&str; 3] = [".test", ".example", ".invalid"];
const ADDRESSES_MAX: usize = 8;

pub struct Arrival<'a> {
    pub visit: Visit,
    pub outcome: &'a Outcome,
    /// Whether a browser would have used the same address.
    pub is_by_name: bool,
    /// Why a browser does not get there. Faults within the cluster are reported first.
    pub wrong_name: Option<Step>,
}

/// Sends the request to where its name leads, and to the cluster if that is elsewhere. `None` if it cannot be sent.
pub fn send<'a>(
    chain: &mut Chain<'a>,
    url: &Url,
    target: &Target<'_>,
    cookie: String,
) -> Flow<Option<Arrival<'a>>> {
    let facts = chain.facts;
    if !facts.options.probe || target.is_internal || target.entrances.is_empty() {
        return Ok(None);
    }
    let send_to = |addresses: &[IpAddr], is_by_name: bool| -> Flow<Arrival<'a>> {
        let all: Vec<SocketAddr> =
            addresses.iter().take(ADDRESSES_MAX).map(|ip| SocketAddr::new(*ip, url.port)).collect();
        let visit = |addresses| Visit { url: url.uri.to_string(), addresses, cookie: cookie.clone() };

        // One at a time, so that it is known which of them has answered.
        for (index, address) in all.iter().enumerate() {
            let outcome = facts.visit(&visit(vec![*address]))?;
            let tried = match outcome {
                Err(Failure::Connection(_)) if index + 1 < all.len() => continue,
                Err(Failure::Connection(_)) => all.clone(),
                _ => vec![*address],
            };
            return Ok(Arrival { outcome, visit: visit(tried), is_by_name, wrong_name: None });
        }
        unknown(url.into(), format!("{} has no address to send a request to.", url.host)).end()
    };
    let host = &url.host;
    let entrances = list(&target.entrances);

    let resolved = match facts.lookup(host)? {
        Lookup::Found(resolved) => resolved,
        failure => {
            let is_reserved = RESERVED_DOMAINS.iter().any(|domain| host.ends_with(domain));
            let wrong_name = (matches!(failure, Lookup::NoSuchName) && !is_reserved).then(|| {
                broken(
                    "no-dns-record",
                    url.into(),
                    format!("The cluster answers, but this machine's DNS has no address for {host}."),
                )
                .fix(format!("Add a DNS record, or a line in /etc/hosts, that leads to {entrances}."))
            });
            chain.skip(
                url.into(),
                format!("{host} does not resolve on this machine; the request goes to {entrances}"),
            );
            return Ok(Some(Arrival { wrong_name, ..send_to(&target.entrances, false)? }));
        }
    };

    if url.ip().is_none() {
        chain.ok(url.into(), format!("{host} resolves to {}", list(resolved)));
    }
    if resolved.iter().any(|address| target.entrances.contains(address)) {
        return send_to(resolved, true).map(Some);
    }
    // A site that the cluster does not serve gets no request.
    if target.object.is_none() && url.ip().is_none() {
        let inside = send_to(&target.entrances, false)?;
        if !inside.outcome.as_ref().is_ok_and(|page| !page.is_from_proxy()) {
            return Ok(Some(inside));
        }
    }

    // A router, a tunnel or a CDN may pass the request on. Both requests are asked for at once.
    let outside = send_to(resolved, true);
    let inside = send_to(&target.entrances, false)?;
    let outside = outside?;
    let Some((verdict, difference)) = difference(outside.outcome, inside.outcome) else {
        return Ok(Some(outside));
    };

    let tried = list(&outside.visit.addresses);
    let working = list(&inside.visit.addresses);
    let (subject, remedy) = match url.ip() {
        Some(_) => (tried, "Use that address"),
        None => (format!("{host} leads to {tried}, which"), "Correct the DNS record"),
    };
    let text = format!("{subject} {difference}. The cluster serves the site at {working}.");
    let step = broken("wrong-address", url.into(), text).fix(format!(
        "{remedy}, or forward port {} from there. Some routers forward only requests from outside.",
        url.port
    ));
    Ok(Some(Arrival { wrong_name: Some(Step { verdict, ..step }), ..inside }))
}

/// What shows that the name's address does not pass requests on to the cluster.
fn difference(outside: &Outcome, inside: &Outcome) -> Option<(Verdict, String)> {
    let inside = inside.as_ref().ok()?;
    let outside = match outside {
        Ok(page) => page,
        Err(Failure::Connection(error)) => {
            return Some((Verdict::Broken, format!("takes no connection ({error})")));
        }
        Err(_) => return Some((Verdict::Broken, "gives no response".to_owned())),
    };

    if !outside.is_good() && !outside.is_from_proxy() && outside.status != inside.status {
        return Some((Verdict::Broken, format!("answers {}", outside.status)));
    }
    let is_other_page = between(&outside.body, "<title", "</") != between(&inside.body, "<title", "</");
    let is_other = inside.status.is_server_error() || inside.status.is_success() && is_other_page;
    (outside.status.is_success() && is_other).then(|| (Verdict::Unknown, "shows another page".to_owned()))
}

/// Judges the certificate that came with a page.
pub fn certificate(chain: &mut Chain<'_>, url: &Url, page: &Page) -> Flow {
    let Some(der) = page.certificates.first() else { return Ok(()) };
    let host = &url.host;
    let left = ingresses::validity(chain.facts, der, host, url.into())?;
    chain.ok(url.into(), format!("The certificate for {host} is valid for {left}"));
    let (false, Ok((_, certificate))) = (page.is_trusted, x509_parser::parse_x509_certificate(der)) else {
        return Ok(());
    };

    let issuer = certificate.issuer().to_string();
    if issuer.contains("(STAGING)") {
        return broken(
            "certificate-issuer",
            url.into(),
            format!("The certificate for {host} is from a staging CA, which no browser trusts: {issuer}."),
        )
        .fix("Order it from the CA's production directory, and delete the old Secret.")
        .end();
    }

    // A CA that signs with an intermediate certificate usually says where to get that.
    let mut extensions = certificate.extensions().iter().map(|extension| extension.parsed_extension());
    let refers_to_issuer = extensions.any(|one| matches!(one, ParsedExtension::AuthorityInfoAccess(_)));
    if refers_to_issuer && page.certificates.len() == 1
        || certificates::missing_intermediate(&page.certificates, &[]).is_some()
    {
        return broken("certificate-chain", url.into(), format!("The certificate for {host} comes without that of its issuer {issuer}, which this machine does not know."))
            .fix("Put the full chain into the Secret's tls.crt.")
            .end();
    }
    chain.skip(url.into(), format!("This machine does not trust its issuer {issuer}: browsers warn unless they have that CA, or tls.crt has the chain to one"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_address_is_wrong_only_if_it_does_not_pass_requests_on() {
        let page = |status: u16, title: &str| -> Outcome {
            Ok(Page {
                status: status.try_into().unwrap(),
                body: format!("<title>{title}</title>"),
                ..Page::default()
            })
        };
        for (outside, inside, expected) in [
            (page(200, "Shop"), page(200, "Shop"), None),
            (page(301, ""), page(200, "Shop"), None),
            (page(200, "Shop"), Err(Failure::TimedOut), None),
            (page(200, "Router"), page(200, "Shop"), Some(Verdict::Unknown)),
            (page(404, ""), page(200, "Shop"), Some(Verdict::Broken)),
            (Err(Failure::TimedOut), page(200, "Shop"), Some(Verdict::Broken)),
        ] {
            assert_eq!(difference(&outside, &inside).map(|(verdict, _)| verdict), expected, "{outside:?}");
        }
    }
}
