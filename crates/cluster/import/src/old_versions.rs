//! Versions that upstream still reads from its store, and Isopod's API server does not.
//!
//! An object keeps its version until it is written, so a cluster that was created before Kubernetes 1.24 has some.

use anyhow::{Context, Result};
use apimachinery::codec::protobuf;
use bytes::Bytes;
use prost::encoding::{WireType, encode_key, encode_varint};

use crate::unknown_fields::next_field;

/// The field numbers that lead to `spec.backend` of an Ingress.
const DEFAULT_BACKEND: &[u32] = &[2, 1];
/// To `spec.rules[].http.paths[].backend`. `http` is in an inlined struct.
const PATH_BACKENDS: &[u32] = &[2, 3, 2, 1, 1, 2];
const PATHS: &[u32] = &[2, 3, 2, 1, 1];
const ENDPOINTS: &[u32] = &[2];

/// The same object in a version that the API server reads, if it is in one of these.
pub fn convert(stored: &[u8]) -> Result<Option<Bytes>> {
    let Ok(envelope) = protobuf::unwrap(stored) else { return Ok(None) };
    let (version, message) = match (&envelope.api_version[..], &envelope.kind[..]) {
        ("flowcontrol.apiserver.k8s.io/v1beta1", _) => {
            ("flowcontrol.apiserver.k8s.io/v1beta2", envelope.raw.to_vec())
        }
        ("apps/v1beta1", "ControllerRevision") => ("apps/v1", envelope.raw.to_vec()),
        ("discovery.k8s.io/v1beta1", _) => {
            ("discovery.k8s.io/v1", rewrite(envelope.raw, ENDPOINTS, endpoint)?)
        }
        ("extensions/v1beta1" | "networking.k8s.io/v1beta1", "Ingress") => {
            let message = rewrite(envelope.raw, DEFAULT_BACKEND, backend)?;
            let message = rewrite(&message, PATH_BACKENDS, backend)?;
            ("networking.k8s.io/v1", rewrite(&message, PATHS, with_path_type)?)
        }
        ("networking.k8s.io/v1beta1", "IngressClass") => ("networking.k8s.io/v1", envelope.raw.to_vec()),
        _ => return Ok(None),
    };
    Ok(Some(protobuf::wrap(version, &envelope.kind, &message).into()))
}

/// `hints` has moved from 7 to 8.
fn endpoint(fields: &[Field<'_>]) -> Result<Vec<u8>> {
    let moved = |field: &Field<'_>| {
        if field.number == 7 { delimited(8, field.content) } else { field.whole.to_vec() }
    };
    Ok(fields.iter().flat_map(moved).collect())
}

/// `serviceName` (1) and `servicePort` (2) have become `service` (4). `resource` (3) is unchanged.
fn backend(fields: &[Field<'_>]) -> Result<Vec<u8>> {
    if let Some(resource) = find(fields, 3) {
        return Ok(resource.whole.to_vec());
    }
    let name = find(fields, 1).context("a backend has no Service")?;
    let old_port = parse(find(fields, 2).context("a backend has no port")?.content)?;

    // A port's name has moved from 3 to 1, and its number stays at 2.
    let port = match find(&old_port, 3).filter(|name| !name.content.is_empty()) {
        Some(name) => delimited(1, name.content),
        None => find(&old_port, 2).context("a backend has no port")?.whole.to_vec(),
    };
    Ok(delimited(4, &[name.whole, &delimited(2, &port)].concat()))
}

/// `pathType` (3) had a default, and is now required.
fn with_path_type(fields: &[Field<'_>]) -> Result<Vec<u8>> {
    let mut path: Vec<u8> = fields.iter().flat_map(|field| field.whole).copied().collect();
    if find(fields, 3).is_none() {
        path.extend(delimited(3, b"ImplementationSpecific"));
    }
    Ok(path)
}

struct Field<'a> {
    number: u32,
    content: &'a [u8],
    /// With its number and length.
    whole: &'a [u8],
}

/// Replaces each message that the field numbers of `path` lead to.
fn rewrite(message: &[u8], path: &[u32], change: fn(&[Field<'_>]) -> Result<Vec<u8>>) -> Result<Vec<u8>> {
    let fields = parse(message)?;
    let Some((&number, rest)) = path.split_first() else { return change(&fields) };

    let mut rewritten = Vec::new();
    for field in fields {
        if field.number == number {
            rewritten.extend(delimited(number, &rewrite(field.content, rest, change)?));
        } else {
            rewritten.extend(field.whole);
        }
    }
    Ok(rewritten)
}

fn parse(mut message: &[u8]) -> Result<Vec<Field<'_>>> {
    let mut fields = Vec::new();
    while !message.is_empty() {
        let start = message;
        let (number, content) = next_field(&mut message)?;
        fields.push(Field { number, content, whole: &start[..start.len() - message.len()] });
    }
    Ok(fields)
}

fn find<'a>(fields: &'a [Field<'a>], number: u32) -> Option<&'a Field<'a>> {
    fields.iter().find(|field| field.number == number)
}

/// Encodes a string or message as a field.
pub fn delimited(number: u32, content: &[u8]) -> Vec<u8> {
    let mut field = Vec::new();
    encode_key(number, WireType::LengthDelimited, &mut field);
    encode_varint(content.len() as u64, &mut field);
    field.extend(content);
    field
}
