//! What commands do with the private CA, with their user's rights.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use erased::Sort;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::networking::v1::IngressClass;
use kube::Api;
use kube::api::{ListParams, Patch, PatchParams};
use serde_json::json;

use super::authority::{Authority, NAME_PREFIX};
use super::plan;
use super::store::{self, IfUnused};
use crate::config::overview::HttpsOverview;
use crate::config::private_names::{PrivateNames, is_in_domain};
use crate::config::table;
use crate::privileged::issuing::wanted::DIRECTORY;

const FORBIDDEN: u16 = 403;
/// How long a user without rights waits for a server to publish a CA that has just been asked for.
const PUBLICATION_SECONDS: u32 = 5;
/// How long [`widen`] waits for a server to follow the new settings.
const WIDENING_SECONDS: u32 = 30;

/// The outcome of [`widen`].
pub struct Widened {
    /// What the CA issues for now.
    pub names: PrivateNames,
    /// The domains of the certificate that devices may have imported; `None` if the CA is new.
    pub earlier_domains: Option<BTreeSet<String>>,
    /// Whether that certificate lacks one of the present domains.
    pub needs_import: bool,
}

/// Reads the overview of HTTPS that the servers publish for all users. `None` until a server has published it.
pub async fn overview(client: &kube::Client) -> Result<Option<HttpsOverview>> {
    let config_maps = Api::<ConfigMap>::namespaced(client.clone(), HttpsOverview::NAMESPACE);
    let stored =
        config_maps.get_opt(HttpsOverview::CONFIG_MAP).await.context("read the cluster's HTTPS settings")?;
    Ok(stored.as_ref().and_then(HttpsOverview::read))
}

/// Whether a site's Secret was filled by the private CA.
pub fn has_issued(secret: &Secret) -> bool {
    let issuer = secret.metadata.annotations.as_ref().and_then(|all| all.get(DIRECTORY));
    issuer.is_some_and(|name| name.starts_with(NAME_PREFIX))
}

/// Makes a CA for the reserved domains, if the cluster has neither a CA nor settings for one and the user may.
pub async fn create_if_unused(client: &kube::Client) -> Result<()> {
    match current(client).await {
        Err(error) if store::status_code(&error) != Some(FORBIDDEN) => Err(error),
        _ => Ok(()),
    }
}

/// The CA's certificate in PEM, for devices to trust. Like [`create_if_unused`], it may make the CA.
pub async fn certificate(client: &kube::Client) -> Result<String> {
    match current(client).await {
        Ok(Some(authority)) => return Ok(authority.for_devices().pem.clone()),
        Ok(None) => bail!(
            "the private CA is off: the IngressClass has no valid private-domains. To turn it on for the reserved \
             private domains, run: isopod private-ca --widen"
        ),
        Err(error) if store::status_code(&error) == Some(FORBIDDEN) => {}
        Err(error) => return Err(error),
    }

    for _ in 0..PUBLICATION_SECONDS {
        if let Some(certificate) = overview(client).await?.and_then(|overview| overview.private_ca) {
            return Ok(certificate);
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!("the cluster publishes no private CA. Ask an administrator to run: isopod private-ca")
}

/// Lets the CA issue for `domains`, or for the reserved domains if there are none, besides all that it issues for now.
/// It keeps the CA's key, and returns once a server follows.
pub async fn widen(client: &kube::Client, domains: &[String]) -> Result<Widened> {
    let mut classes = own_classes(client).await?;
    let stored = store::read(client).await?;
    let earlier = stored.as_ref().map(Authority::read).transpose()?;
    let names = PrivateNames::new(&table::settings(&classes), stored.as_ref(), None);

    let metadata = &classes[0].metadata;
    let annotations = plan::widening(&classes[0], &names, domains)?;
    let patch =
        json!({"metadata": {"resourceVersion": metadata.resource_version, "annotations": annotations}});
    let name = metadata.name.clone().unwrap_or_default();
    let api = Api::<IngressClass>::all(client.clone());
    let patched = api.patch(&name, &PatchParams::default(), &Patch::Merge(patch)).await;
    classes[0] = patched.with_context(|| format!("annotate the IngressClass {name}"))?;

    let settings = table::settings(&classes);
    let authority =
        store::update(client, &settings, IfUnused::Leave).await?.context("the private CA is off")?;
    let root = authority.for_devices();
    let names = PrivateNames::new(&settings, stored.as_ref(), None);
    let earlier_domains = earlier.map(|earlier| earlier.for_devices().domains.clone());
    let was_covered = |domain: &String| earlier_domains.iter().flatten().any(|old| is_in_domain(domain, old));
    let needs_import = !root.domains.iter().all(was_covered);

    let follows = |published: HttpsOverview| {
        published.private_ca.as_ref() == Some(&root.pem)
            && published.private_names.reserved == names.reserved
            && published.private_names.listed == names.listed
    };
    for _ in 0..WIDENING_SECONDS {
        if overview(client).await?.is_some_and(follows) {
            return Ok(Widened { names, earlier_domains, needs_import });
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    bail!(
        "the new settings are saved, but no server follows them yet. Upgrade all servers or see their logs, then \
         repeat this command"
    )
}

async fn current(client: &kube::Client) -> Result<Option<Authority>> {
    let settings = table::settings(&own_classes(client).await?);
    store::update(client, &settings, IfUnused::Create).await
}

/// The IngressClasses of the built-in proxy. There is at least one.
async fn own_classes(client: &kube::Client) -> Result<Vec<IngressClass>> {
    let listed = Api::<IngressClass>::all(client.clone()).list(&ListParams::default()).await;
    let mut classes = listed.context("list the IngressClasses")?.items;
    classes.retain(table::is_our_class);
    classes.order_by_key(|class| class.metadata.name.as_deref() != Some(crate::CLASS));

    ensure!(
        !classes.is_empty(),
        "the private CA needs the built-in Ingress. Start a server without --disable ingress"
    );
    Ok(classes)
}
