//! Keeps the Secrets of `secrets` and `configs` in step with their files. Docker mounts those, so every new start of a
//! container sees a change.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use base64::prelude::*;
use client::JsonApi;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use serde_json::json;
use terminal::command;

use super::changes::{self, find_live};
use super::project::Namespace;
use super::replaced_values;
use crate::file::{Project, Service};
use crate::names::{SOURCE_FILE, file_secret};
use crate::object::{Meta, Object, of_kind};
use crate::source::read_small_file;

/// Updates a service's Secrets if it is about to start, and warns of those that may stay outdated.
pub async fn refresh(namespace: &Namespace, project: &Project, service: &str, starts: bool) -> Result<()> {
    let mut updates = Vec::new();
    for (section, reference) in project.services.get(service).into_iter().flat_map(Service::files) {
        let Some(path) = project.file(section, &reference.source).file else { continue };

        // The right to restart includes neither that to read Secrets, nor their files.
        match change(namespace, &file_secret(service, section, &reference.source), &path, starts).await {
            Ok(found) => updates.extend(found),
            Err(error) => terminal::note!(
                "warning: {service} keeps its copy of {path}: {error:#}. To update it, run {}",
                command!("isopod compose up", service)
            ),
        }
    }

    for (secret, content) in updates {
        changes::patch(&namespace.api, &secret, json!({"data": {"content": content}})).await?;
    }
    Ok(())
}

fn content(secret: &Secret) -> &[u8] {
    secret.data.as_ref().and_then(|data| data.get("content")).map_or(&[], |content| &content.0)
}

/// The Secret and its new content, if the file differs.
async fn change(
    namespace: &Namespace,
    name: &str,
    path: &str,
    starts: bool,
) -> Result<Option<(Secret, String)>> {
    let found = namespace.api.find_object::<Secret>(Some(&namespace.name), name).await?;
    let Some(secret) = found else { return Ok(None) };
    let file = read_small_file(Path::new(path))?.context("it no longer fits into a Secret")?;
    if file.bytes == content(&secret) {
        return Ok(None);
    }

    // Another directory, or other variables, may give the same project other passwords.
    ensure!(secret.annotation(SOURCE_FILE) == path, "the last up did not record that path");
    ensure!(starts, "the service is already running");

    let data = [("content".to_owned(), ByteString(file.bytes.clone()))];
    replaced_values::check(namespace, &[Secret { data: Some(data.into()), ..secret.clone() }]).await?;
    Ok(Some((secret, BASE64_STANDARD.encode(file.bytes))))
}

/// Whether a planned Secret differs from the live one. After [`refresh`], the workload's revision does not show that.
pub async fn differ(api: &JsonApi, secrets: &[Object]) -> Result<bool> {
    for secret in
        of_kind::<Secret>(secrets)?.iter().filter(|secret| !secret.annotation(SOURCE_FILE).is_empty())
    {
        if find_live(api, secret).await?.is_some_and(|live| content(&live) != content(secret)) {
            return Ok(true);
        }
    }
    Ok(false)
}
