//! Makes the stored CA agree with the settings. Servers and commands may do so at the same time.

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::PostParams;

use super::authority::Authority;
use crate::NAMESPACE;
use crate::config::private_names::{CA_SECRET, PrivateNames, RESERVED_BY_DEFAULT};
use crate::config::settings::Settings;

const ATTEMPTS: u32 = 3;

/// What to do on a cluster that has neither a CA nor settings for one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IfUnused {
    Leave,
    Create,
}

/// The CA's Secret.
pub async fn read(client: &kube::Client) -> Result<Option<Secret>> {
    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    secrets.get_opt(CA_SECRET).await.context("read the private CA")
}

/// The CA, made or brought up to date if need be; `None` if it is to issue for nothing. A key that cannot be read is
/// never replaced.
pub async fn update(
    client: &kube::Client,
    settings: &Settings,
    if_unused: IfUnused,
) -> Result<Option<Authority>> {
    let mut attempts = 1;
    loop {
        match try_update(client, settings, if_unused).await {
            Err(error) if status_code(&error) == Some(409) && attempts < ATTEMPTS => attempts += 1,
            outcome => return outcome,
        }
    }
}

/// The status with which the API server refused a request.
pub fn status_code(error: &anyhow::Error) -> Option<u16> {
    match error.downcast_ref::<kube::Error>()? {
        kube::Error::Api(status) => Some(status.code),
        _ => None,
    }
}

async fn try_update(
    client: &kube::Client,
    settings: &Settings,
    if_unused: IfUnused,
) -> Result<Option<Authority>> {
    let stored = read(client).await?;
    let names = PrivateNames::new(settings, stored.as_ref(), None);
    let is_first_use = names.awaits_first_use && if_unused == IfUnused::Create;
    if names.is_empty() && !is_first_use {
        return Ok(None);
    }

    let now = Timestamp::now().as_second();
    let authority = match &stored {
        None => Authority::new(&names.listed, now)?,
        Some(secret) => {
            let mut authority = Authority::read(secret)?;
            if !authority.update(&names, now)? {
                return Ok(Some(authority));
            }
            authority
        }
    };

    let mut secret = stored.unwrap_or_default();
    authority.write(&mut secret);
    if is_first_use {
        let annotations = secret.metadata.annotations.get_or_insert_default();
        annotations.insert(RESERVED_BY_DEFAULT.to_owned(), "true".to_owned());
    }

    let secrets = Api::<Secret>::namespaced(client.clone(), NAMESPACE);
    let params = PostParams::default();
    let written = match secret.metadata.resource_version {
        Some(_) => secrets.replace(CA_SECRET, &params, &secret).await,
        None => secrets.create(&params, &secret).await,
    };
    written.context("store the private CA")?;
    Ok(Some(authority))
}
