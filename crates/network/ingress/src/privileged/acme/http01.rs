//! The challenge HTTP-01: the proxies answer the CA's request at port 80.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, Result};
use client::Client;
use instant_acme::{AuthorizationStatus, ChallengeType, Order};
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

use super::order::Proof;
use crate::NAMESPACE;
use crate::watch::challenges;

/// How long the order waits for a proxy that does not answer, as one on a node that is down.
const SPREAD_WITHIN: Duration = Duration::from_secs(5);

pub struct Http01<'a> {
    pub client: &'a Client,
    /// Where the proxies take plain requests.
    pub proxies: &'a [SocketAddr],
}

impl Proof for Http01<'_> {
    const ORDER_WITHIN: Duration = Duration::from_secs(180);

    async fn provide(&mut self, order: &mut Order) -> Result<()> {
        publish(self.client, challenges_of(order, false).await?, self.proxies).await?;
        challenges_of(order, true).await.map(drop)
    }

    async fn withdraw(&mut self) {
        // The next order replaces what is left if this fails.
        let maps = self.client.namespaced::<ConfigMap>(NAMESPACE);
        let _ = maps.delete(challenges::CONFIG_MAP, &DeleteParams::default()).await;
    }
}

/// The answers by token for the hosts that are yet to be validated. With `begin` the CA is told to validate them.
async fn challenges_of(order: &mut Order, begin: bool) -> Result<BTreeMap<String, String>> {
    let (mut answers, mut authorizations) = (BTreeMap::new(), order.authorizations());
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status == AuthorizationStatus::Pending {
            let mut challenge =
                authorization.challenge(ChallengeType::Http01).context("the CA does not offer HTTP-01")?;
            answers.insert(challenge.token.clone(), challenge.key_authorization().as_str().to_owned());
            if begin {
                challenge.set_ready().await?;
            }
        }
    }
    Ok(answers)
}

async fn publish(client: &Client, answers: BTreeMap<String, String>, proxies: &[SocketAddr]) -> Result<()> {
    let Some((token, answer)) = answers.first_key_value() else { return Ok(()) };
    let name = challenges::CONFIG_MAP;
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": answers});
    let params = PatchParams::apply("isopod").force();
    client.namespaced::<ConfigMap>(NAMESPACE).patch(name, &params, &Patch::Apply(map)).await?;
    let spread = async {
        for proxy in proxies {
            challenges::until_answered(*proxy, token, answer).await;
        }
    };
    let _ = tokio::time::timeout(SPREAD_WITHIN, spread).await;
    Ok(())
}
