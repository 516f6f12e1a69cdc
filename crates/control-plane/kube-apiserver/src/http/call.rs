//! An in-flight request, and the parsing of its options and body.

use apimachinery::status::{FieldError, Status};
use apimachinery::user::UserInfo;
use bytes::Bytes;
use futures::future::OptionFuture;
use http::{HeaderMap, Method, Uri, header};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::Body;
use super::negotiation::{self, Accept, Encoding};
use super::request_info::Query;
use super::revocation::{self, SessionCredentials};
use crate::backlog::Account;
use crate::encode::decoding::{self, Shape, Strictness};
use crate::encode::patching::PatchKind;
use crate::interfaces::{Notes, RequestInfo};
use crate::metrics::Metrics;
use crate::metrics::requests::RequestLabels;

/// Largest request body.
pub const BODY_BYTES_MAX: usize = apimachinery::limits::BYTES_MAX;

/// An in-flight request.
pub struct Call {
    pub method: Method,
    pub uri: Uri,
    pub headers: HeaderMap,
    pub info: RequestInfo,
    pub query: Query,
    pub user: UserInfo,
    /// Who acts as `user`; empty unless that is somebody else.
    pub impersonator: String,
    /// The client's address; none for components in this process.
    pub peer: Option<std::net::IpAddr>,
    /// Counts what waits for the client's connection; none for callers in this process.
    pub account: Option<std::sync::Arc<Account>>,
    pub body: Body,
    pub upgrade: Option<hyper::upgrade::OnUpgrade>,
    /// The chain that a client from the network has presented. It may be empty, or not the one that identifies `user`.
    pub(crate) certificates: Option<std::sync::Arc<[Vec<u8>]>>,
    /// Set for a request to upgrade, if its credentials can be revoked.
    pub session_credentials: Option<Box<SessionCredentials>>,
    pub notes: Notes,
    pub record: Option<Box<crate::audit::Record>>,
    /// The request's API Priority and Fairness classification.
    pub flow: Option<crate::flow_control::Ids>,
    /// Whether the request reached a handler; other requests are counted without labels.
    pub routed: bool,
    /// Whether the requested API is deprecated.
    pub deprecated: bool,
}

impl Call {
    /// Its labels in metrics.
    pub fn request_labels(&self) -> RequestLabels<'_> {
        RequestLabels::new(&self.method, &self.headers, &self.query, &self.info)
    }

    /// Resolves when the upgraded connection has to end: at `shutdown`, when its credentials are revoked, or when too
    /// much waits for its client.
    pub fn session_end(&mut self, shutdown: CancellationToken) -> impl Future<Output = ()> + Send + use<> {
        let revoked = revocation::revoked(self.session_credentials.take(), self.user.name.clone());
        let account = self.account.clone();
        async move {
            tokio::select! {
                () = shutdown.cancelled() => {}
                () = revoked => {}
                Some(()) = OptionFuture::from(account.as_deref().map(Account::closing)) => {}
            }
        }
    }

    /// Counts the request as rejected because of overload.
    pub fn turned_away(&mut self, metrics: &Metrics) {
        self.routed = true;
        metrics.terminated(&self.request_labels(), 429);
    }

    pub async fn take_body(&mut self) -> Result<Bytes, Status> {
        let bytes = match std::mem::take(&mut self.body) {
            Body::Empty => return Ok(Bytes::new()),
            body => body.collect(BODY_BYTES_MAX).await?,
        };
        if let Some(record) = self.record.as_mut().filter(|r| r.wants_request()) {
            record.request_body = Some(bytes.clone());
        }
        Ok(bytes)
    }

    pub fn accept(&self, views: bool) -> Result<Accept, Status> {
        let text = negotiation::accept_header(&self.headers);
        let mut accept = negotiation::choose(&text, views).ok_or_else(|| {
            Status::not_acceptable(&[
                "application/json",
                "application/yaml",
                "application/vnd.kubernetes.protobuf",
            ])
        })?;
        let agent = self.headers.get(header::USER_AGENT).map_or(&b""[..], |v| v.as_bytes());
        accept.pretty |= match self.query.non_empty("pretty") {
            Some(said) => matches!(said, "1" | "t" | "T" | "TRUE" | "true" | "True"),
            // Pretty-print by default for interactive clients.
            None => [&b"curl"[..], b"Wget", b"Mozilla/5.0"].iter().any(|a| agent.starts_with(a)),
        };
        accept.pretty &= self.info.verb != "watch";
        Ok(accept)
    }

    pub fn dry_run(&self) -> Result<bool, Status> {
        let mut dry = false;
        for value in self.query.all("dryRun") {
            if value != "All" {
                let path = apimachinery::field_path::Path::new("dryRun");
                let given: Vec<&str> = self.query.all("dryRun").collect();
                let error = FieldError::not_supported(&path, given, &["All"]);
                return Err(Status::invalid(self.options_kind(), "meta.k8s.io", "", vec![error]));
            }
            dry = true;
        }
        Ok(dry)
    }

    fn options_kind(&self) -> &'static str {
        match self.info.verb.as_str() {
            "create" => "CreateOptions",
            "update" => "UpdateOptions",
            "patch" => "PatchOptions",
            _ => "DeleteOptions",
        }
    }

    pub fn strictness(&self) -> Result<Strictness, Status> {
        match self.query.non_empty("fieldValidation") {
            None | Some("Warn") => Ok(Strictness::Warn),
            Some("Strict") => Ok(Strictness::Strict),
            Some("Ignore") => Ok(Strictness::Ignore),
            Some(other) => {
                let path = apimachinery::field_path::Path::new("fieldValidation");
                let error = FieldError::not_supported(&path, other, &["", "Ignore", "Strict", "Warn"]);
                Err(Status::invalid(self.options_kind(), "meta.k8s.io", "", vec![error]))
            }
        }
    }

    /// The field manager: named, or the first word of the user agent.
    pub fn manager(&self) -> Result<String, Status> {
        if let Some(named) = self.query.non_empty("fieldManager") {
            let path = apimachinery::field_path::Path::new("fieldManager");
            if named.len() > 128 {
                return Err(Status::invalid(
                    self.options_kind(),
                    "meta.k8s.io",
                    "",
                    vec![FieldError::too_long(&path, 128)],
                ));
            }
            if let Some((at, c)) = named.char_indices().find(|(_, c)| c.is_control()) {
                let why = format!("invalid character U+{:04X} (at position {at})", u32::from(c));
                let error = FieldError::invalid(&path, named, why);
                return Err(Status::invalid(self.options_kind(), "meta.k8s.io", "", vec![error]));
            }
            return Ok(named.to_owned());
        }
        let agent = self.headers.get(header::USER_AGENT).and_then(|v| v.to_str().ok()).unwrap_or_default();
        Ok(apimachinery::managed_fields::manager_name("", agent))
    }

    pub fn options(&self) -> Value {
        let mut options = json!({"kind": self.options_kind(), "apiVersion": "meta.k8s.io/v1"});
        for name in ["fieldManager", "fieldValidation"] {
            if let Some(value) = self.query.non_empty(name) {
                options[name] = value.into();
            }
        }
        if self.query.non_empty("dryRun").is_some() {
            options["dryRun"] = json!(["All"]);
        }
        if self.query.flag("force") {
            options["force"] = true.into();
        }
        options
    }

    pub fn encoding_of_body(&self) -> Result<Encoding, Status> {
        match negotiation::content_type(&self.headers) {
            "" => Ok(Encoding::Json),
            named => Encoding::of(named).ok_or_else(|| {
                Status::unsupported_media_type(&[
                    "application/json",
                    "application/yaml",
                    "application/vnd.kubernetes.protobuf",
                ])
            }),
        }
    }

    /// Reads a body that must be of a kind, checked against its schema.
    pub async fn decode(&mut self, shape: Shape<'_>) -> Result<Value, Status> {
        self.decode_keeping_body(shape).await.map(|(value, _)| value)
    }

    /// As [`Call::decode`], and also returns the body.
    pub async fn decode_keeping_body(&mut self, shape: Shape<'_>) -> Result<(Value, Bytes), Status> {
        let (encoding, strictness) = (self.encoding_of_body()?, self.strictness()?);
        let body = self.take_body().await?;
        let (value, strict_errors) = decoding::decode(&body, encoding, strictness, shape)?;
        self.audit_object(&value);
        self.report_strict_errors(strictness, strict_errors)?;
        Ok((value, body))
    }

    /// Tells the audit record which object the body holds.
    pub fn audit_object(&mut self, object: &Value) {
        if let Some(record) = &mut self.record {
            record.requested(object);
        }
    }

    pub fn report_strict_errors(
        &mut self,
        strictness: Strictness,
        strict_errors: Vec<String>,
    ) -> Result<(), Status> {
        self.notes.warnings.extend(warnings_or_error(strictness, strict_errors)?);
        Ok(())
    }

    /// Apply requires a field manager, and only apply may set `force`.
    pub fn check_patch_options(&self, kind: PatchKind) -> Result<(), Status> {
        use apimachinery::field_path::Path;
        let error = if kind == PatchKind::Apply && self.query.non_empty("fieldManager").is_none() {
            FieldError::required(&Path::new("fieldManager"), "is required for apply patch")
        } else if kind != PatchKind::Apply && self.query.get("force").is_some() {
            FieldError::forbidden(&Path::new("force"), "may not be specified for non-apply patch")
        } else {
            return Ok(());
        };
        Err(Status::invalid("PatchOptions", "meta.k8s.io", "", vec![error]))
    }
}

/// What unknown and duplicate fields in a request's body lead to.
pub(crate) fn warnings_or_error(
    strictness: Strictness,
    strict_errors: Vec<String>,
) -> Result<Vec<String>, Status> {
    match strictness {
        Strictness::Warn => Ok(strict_errors),
        Strictness::Strict if !strict_errors.is_empty() => {
            Err(Status::bad_request(format!("strict decoding error: {}", strict_errors.join(", "))))
        }
        Strictness::Strict | Strictness::Ignore => Ok(Vec::new()),
    }
}
