//! Decodes request bodies into objects. The codecs themselves are in `apimachinery`.

use apimachinery::codec::{self, MediaType};
use apimachinery::field_path::Path;
use apimachinery::resources::api_version;
use apimachinery::schema::Schema;
use apimachinery::status::{FieldError, Status};
use serde_json::{Value, json};

use crate::http::negotiation::Encoding;

pub use apimachinery::codec::Strictness;

/// The expected type of a decoded object.
#[derive(Clone, Copy)]
pub struct Shape<'a> {
    pub group: &'a str,
    pub version: &'a str,
    pub kind: &'a str,
    /// `None` for custom resources that preserve all fields.
    pub schema: Option<&'a Schema>,
}

impl<'a> Shape<'a> {
    /// A built-in kind.
    pub fn builtin(group: &'a str, version: &'a str, kind: &'a str) -> Shape<'a> {
        Shape { group, version, kind, schema: apimachinery::schema::for_kind(group, version, kind) }
    }

    pub(super) fn is_builtin(&self) -> bool {
        apimachinery::schema::for_kind(self.group, self.version, self.kind).is_some()
    }
}

fn media_type(encoding: Encoding) -> MediaType {
    match encoding {
        Encoding::Json => MediaType::Json,
        Encoding::Yaml => MediaType::Yaml,
        Encoding::Protobuf => MediaType::Protobuf,
    }
}

/// Upstream's error for an object whose kind does not match the resource.
fn other_kind(shape: Shape<'_>, declared_version: &str, declared_kind: &str) -> Status {
    let (group, version) = declared_version.split_once('/').unwrap_or(("", declared_version));
    let known = |kind: &str| apimachinery::schema::for_kind(group, version, kind).is_some();
    let why = if known(declared_kind) || declared_kind.strip_suffix("List").is_some_and(known) {
        let internal = match shape.group.split('.').next() {
            None | Some("") => "core",
            Some(first) => first,
        };
        format!("converting ({version}.{declared_kind}) to ({internal}.{}): unknown conversion", shape.kind)
    } else {
        not_registered(shape, declared_version, declared_kind)
    };
    Status::bad_request(format!(
        "{declared_kind} in version {version:?} cannot be handled as a {}: {why}",
        shape.kind
    ))
}

pub(super) fn not_registered(shape: Shape<'_>, version: &str, kind: &str) -> String {
    let scheme = match shape.group {
        "apiextensions.k8s.io" => "k8s.io/apiextensions-apiserver/pkg/apiserver/apiserver.go:55",
        "apiregistration.k8s.io" => "k8s.io/kube-aggregator/pkg/apiserver/scheme/scheme.go:28",
        _ => "pkg/api/legacyscheme/scheme.go:30",
    };
    format!("no kind {kind:?} is registered for version {version:?} in scheme {scheme:?}")
}

/// The start of an unrecognized body, as upstream quotes it in errors.
fn excerpt(body: &[u8]) -> String {
    const BYTES_MAX: usize = 30;
    let (head, more) = match body.get(..BYTES_MAX) {
        Some(head) if body.len() > BYTES_MAX => (head, " ..."),
        _ => (body, ""),
    };
    match body.first() {
        None => "<empty>".to_owned(),
        Some(b'{') => format!("{}{more}", String::from_utf8_lossy(head)),
        Some(_) => format!("{}{more}", hex::encode(head)),
    }
}

/// The error for a body whose kind cannot be determined.
fn unrecognized(body: &[u8], shape: Shape<'_>, why: &str) -> Status {
    Status::bad_request(format!(
        "the object provided is unrecognized (must be of type {}): {why} ({})",
        shape.kind,
        excerpt(body)
    ))
}

/// Fills in, or checks, the kind and version of an object.
pub fn check_kind(value: &mut Value, shape: Shape<'_>) -> Result<(), Status> {
    let wanted = api_version(shape.group, shape.version);
    let Some(object) = value.as_object_mut() else {
        return Err(Status::bad_request("the request body is not an object"));
    };
    let text_field = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default().to_owned();
    let (declared_version, declared_kind) = (text_field("apiVersion"), text_field("kind"));
    if declared_version.is_empty() {
        object.insert("apiVersion".to_owned(), wanted.clone().into());
    } else if declared_version != wanted && shape.is_builtin() {
        let declared_kind = if declared_kind.is_empty() { shape.kind } else { &declared_kind };
        return Err(other_kind(shape, &declared_version, declared_kind));
    } else if declared_version != wanted {
        return Err(Status::bad_request(format!(
            "the API version in the data ({declared_version}) does not match the expected API version ({wanted})"
        )));
    }
    if declared_kind.is_empty() {
        object.insert("kind".to_owned(), shape.kind.into());
    } else if declared_kind != shape.kind && shape.is_builtin() {
        let declared_version = if declared_version.is_empty() { &wanted } else { &declared_version };
        return Err(other_kind(shape, declared_version, &declared_kind));
    } else if declared_kind != shape.kind {
        return Err(Status::bad_request(format!(
            "the object provided is unrecognized (must be of type {}): {declared_version}, Kind={declared_kind}",
            shape.kind
        )));
    }
    Ok(())
}

/// Checks the `kind` and `apiVersion` of a submitted custom resource; both are required.
fn check_sent_kind(value: &Value, body: &[u8], shape: Shape<'_>) -> Result<(), Status> {
    let text_field = |name: &str| value[name].as_str().unwrap_or_default();
    let wanted = api_version(shape.group, shape.version);
    if text_field("kind").is_empty() {
        let text = String::from_utf8_lossy(body);
        return Err(unrecognized(body, shape, &format!("Object 'Kind' is missing in '{text}'")));
    }
    if text_field("apiVersion") != wanted {
        return Err(Status::bad_request(format!(
            "the API version in the data ({}) does not match the expected API version ({wanted})",
            text_field("apiVersion")
        )));
    }
    check_same_kind(value, shape)
}

/// For a custom resource, another kind or version is reported as an invalid object.
pub(super) fn check_same_kind(value: &Value, shape: Shape<'_>) -> Result<(), Status> {
    let text_field = |name: &str| value[name].as_str().unwrap_or_default();
    let wanted = api_version(shape.group, shape.version);
    let mut errors = Vec::new();
    for (name, must) in [("kind", shape.kind), ("apiVersion", &wanted)] {
        if text_field(name) != must {
            errors.push(FieldError::invalid(&Path::new(name), text_field(name), format!("must be {must}")));
        }
    }
    if errors.is_empty() {
        return Ok(());
    }
    let group = text_field("apiVersion").split_once('/').map_or("", |(group, _)| group);
    let name = value["metadata"]["name"].as_str().unwrap_or_default();
    Err(Status::invalid(text_field("kind"), group, name, errors))
}

pub type Read = (Value, Vec<String>);

/// Decodes an object and reports the dropped fields. In strict mode they are errors.
pub fn decode(
    body: &[u8],
    encoding: Encoding,
    strictness: Strictness,
    shape: Shape<'_>,
) -> Result<Read, Status> {
    let media = media_type(encoding);
    let refused = |e: codec::DecodeError| e.to_status(shape.kind, shape.version);
    let mut read = match shape.schema {
        Some(schema) => {
            // A null stands for an object without fields.
            let blank = body.trim_ascii();
            let nothing = match encoding {
                Encoding::Json => blank == b"null",
                Encoding::Yaml => blank.is_empty() || blank == b"null",
                Encoding::Protobuf => false,
            };
            let (body, media) = if nothing { (&b"{}"[..], MediaType::Json) } else { (body, media) };
            let decoded = codec::decode(body, media, schema, strictness).map_err(|error| {
                // A kind mismatch takes precedence over other decoding errors.
                match codec::type_meta(body, media) {
                    Ok((version, _)) if version.matches('/').count() > 1 => {
                        unrecognized(body, shape, &format!("unexpected GroupVersion string: {version}"))
                    }
                    // Custom resources of another kind are reported as invalid, once they can be read.
                    Ok(_) if !shape.is_builtin() => refused(error),
                    Err(_) if error.message.ends_with(" into Go value of type float64") => refused(error),
                    Ok((version, kind)) => {
                        let mut other = json!({"apiVersion": version, "kind": kind});
                        check_kind(&mut other, shape).err().unwrap_or_else(|| refused(error))
                    }
                    Err(why) => unrecognized(
                        body,
                        shape,
                        why.message.trim_start_matches("error converting YAML to JSON: "),
                    ),
                }
            })?;
            (decoded.value, decoded.strict_errors)
        }
        None => (codec::decode_any(body, media).map_err(refused)?, Vec::new()),
    };
    if let Some(version) = read.0["apiVersion"].as_str().filter(|v| v.matches('/').count() > 1) {
        return Err(unrecognized(body, shape, &format!("unexpected GroupVersion string: {version}")));
    }
    match shape.is_builtin() {
        true => check_kind(&mut read.0, shape)?,
        false => check_sent_kind(&read.0, body, shape)?,
    }
    Ok(read)
}

/// Reads an applied configuration, which gets no defaults.
pub fn decode_apply(body: &[u8], strictness: Strictness, shape: Shape<'_>) -> Result<Read, Status> {
    let refused = |e: codec::DecodeError| e.to_status(shape.kind, shape.version);
    let codec::Decoded { value, strict_errors } = codec::read_applied(body, strictness).map_err(refused)?;
    let text_field = |name: &str| value[name].as_str().unwrap_or_default();
    let (version, kind) = (text_field("apiVersion"), text_field("kind"));
    if version != api_version(shape.group, shape.version) || kind != shape.kind {
        let slash = if version.contains('/') { "" } else { "/" };
        return Err(Status::bad_request(format!("invalid object type: {slash}{version}, Kind={kind}")));
    }
    match shape.schema {
        Some(schema) => {
            Ok((apimachinery::managed_fields::type_applied(&value, schema).map_err(refused)?, strict_errors))
        }
        None => Ok((value, strict_errors)),
    }
}

/// Reads DeleteOptions, which every group has under its own name.
pub fn decode_options(body: &[u8], encoding: Encoding) -> Result<Value, Status> {
    const NAME: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
    const SCHEME: &str = "k8s.io/apimachinery/pkg/apis/meta/internalversion/scheme/register.go:27";
    let refused = |e: codec::DecodeError| Status::bad_request(e.message);
    let media = media_type(encoding);
    let (version, kind) = codec::type_meta(body, media).map_err(refused)?;
    if !kind.is_empty() && kind != "DeleteOptions" {
        return Err(Status::bad_request(format!(
            "no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}"
        )));
    }
    match apimachinery::schema::builtin(NAME) {
        Some(schema) => {
            codec::decode(body, media, schema, Strictness::Ignore).map(|d| d.value).map_err(refused)
        }
        None => codec::decode_any(body, media).map_err(refused),
    }
}
