//! Authentication by another service: what it is asked, and what is made of its answer. Pure.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Uri};
use percent_encoding::utf8_percent_encode;

use crate::config::allowance::Exhausted;
use crate::config::backend::Backend;
use crate::config::headers::{FORWARDED_PROTO, remove_all_spellings};
use crate::config::template::{COMPONENT, Template, Variables};

#[derive(Debug)]
pub struct ExternalAuth {
    /// With the host of its URL. `None`: the host of the request, which this proxy serves.
    pub service: Option<(Arc<Backend>, HeaderValue)>,
    /// Path and query.
    pub target: Template,
    pub method: Method,
    /// Set in the request to the service.
    pub headers: Vec<(HeaderName, Template)>,
    /// Copied from its response into the request to the backend.
    pub response_headers: Vec<HeaderName>,
    /// Likewise, but under a second name. The service gets the client's header of that name.
    pub renamed_headers: Vec<(HeaderName, HeaderName)>,
    /// Where clients without a login go, and the parameter that names their way back, unless the URL has it.
    pub signin: Option<(Template, Option<String>)>,
    /// Its cookies go with the backend's errors too.
    pub always_set_cookie: bool,
}

impl ExternalAuth {
    /// Removes what a client claims in the service's name. Its credentials stay until the service has judged them.
    pub fn remove_forged(&self, request: &mut HeaderMap) {
        for name in self.response_headers.iter().filter(|name| **name != header::AUTHORIZATION) {
            remove_all_spellings(request, std::slice::from_ref(name));
        }
    }

    /// Whether the backend gets this header from the service alone.
    pub fn sets(&self, name: &HeaderName) -> bool {
        self.response_headers.contains(name) || self.renamed_headers.iter().any(|(_, own)| own == name)
    }

    /// Removes the client's headers that the service has seen, but is to replace.
    pub fn remove_replaced(&self, request: &mut HeaderMap) {
        for name in self.response_headers.iter().chain(self.renamed_headers.iter().map(|(_, name)| name)) {
            remove_all_spellings(request, std::slice::from_ref(name));
        }
    }

    /// Copies what the service has `said` about an admitted client into the request.
    pub fn vouch(&self, said: &HeaderMap, request: &mut HeaderMap) {
        let renamed = self.renamed_headers.iter().map(|(source, name)| (source, name));
        for (source, name) in self.response_headers.iter().map(|name| (name, name)).chain(renamed) {
            request.extend(said.get_all(source).iter().map(|value| (name.clone(), value.clone())));
        }
    }

    /// The request to the service: the client's headers without its body. `None` if a variable makes it invalid.
    pub fn question(&self, of: &Variables<'_>) -> Option<Request<()>> {
        let mut headers = of.headers.clone();
        for name in [
            header::CONTENT_LENGTH,
            header::TRANSFER_ENCODING,
            header::CONNECTION,
            header::UPGRADE,
            header::TE,
            FORWARDED_PROTO,
        ] {
            headers.remove(name);
        }
        let url = format!("{}://{}{}", of.entry.scheme(), of.host_as_written(), of.target());
        let said = [
            ("x-original-url", url.as_str()),
            ("x-original-uri", of.target()),
            ("x-original-method", of.method.as_str()),
            ("x-auth-request-redirect", of.target()),
            ("x-scheme", of.entry.scheme()),
            ("x-sent-from", "nginx-ingress-controller"),
        ];
        let said = said.into_iter().map(|(name, value)| (HeaderName::from_static(name), value.to_owned()));
        if let Some((_, host)) = &self.service {
            headers.insert(header::HOST, host.clone());
        }
        let own = self.headers.iter().map(|(name, value)| Ok((name.clone(), value.render(of)?)));
        for (name, value) in said.chain(own.collect::<Result<Vec<_>, Exhausted>>().ok()?) {
            remove_all_spellings(&mut headers, std::slice::from_ref(&name));
            headers.insert(name, value.into_bytes().try_into().ok()?);
        }
        let mut request = Request::new(());
        *request.method_mut() = self.method.clone();
        *request.uri_mut() = Uri::builder().path_and_query(self.target.render(of).ok()?).build().ok()?;
        *request.headers_mut() = headers;
        Some(request)
    }

    pub fn signin_location(&self, of: &Variables<'_>) -> Option<String> {
        let (url, parameter) = self.signin.as_ref()?;
        let url = url.render(of).ok()?;
        let Some(parameter) = parameter else { return Some(url) };
        let (joint, back) =
            (if url.contains('?') { '&' } else { '?' }, utf8_percent_encode(of.target(), COMPONENT));
        Some(format!("{url}{joint}{parameter}={}://{}{back}", of.entry.scheme(), of.host_as_written()))
    }
}
