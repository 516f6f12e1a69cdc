//! The challenge DNS-01: the CA finds a TXT record at the domain's authoritative servers.

use std::time::Duration;

use anyhow::{Context, Result};
use dns_challenge::{Place, Record, Solver};
use instant_acme::{AuthorizationStatus, ChallengeType, Order};

use super::journal::PendingRecords;
use crate::privileged::acme::order::Proof;

const VALIDATION_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The proof for a domain, for its wildcard, or for both. These share one name, and need a value each.
pub struct Dns01<'a> {
    solver: &'a Solver,
    journal: &'a PendingRecords,
    place: Place,
    added: Vec<Record>,
    /// Why the CA was told to validate records that had not been seen at all servers.
    pub doubt: Option<anyhow::Error>,
}

impl<'a> Dns01<'a> {
    pub fn new(solver: &'a Solver, journal: &'a PendingRecords, place: Place) -> Dns01<'a> {
        Dns01 { solver, journal, place, added: vec![], doubt: None }
    }

    async fn publish(&mut self, values: &[String]) -> Result<()> {
        for value in values {
            let record = self.solver.record(&self.place, value);
            self.journal.add(self.solver, &record).await?;
            self.added.push(record);
        }

        if let Err(doubt) = self.solver.until_served(&self.place, values).await {
            tracing::warn!("asking the ACME CA to validate a TXT record, although {doubt:#}");
            self.doubt = Some(doubt);
        }
        Ok(())
    }
}

impl Proof for Dns01<'_> {
    const ORDER_WITHIN: Duration = Duration::from_secs(30 * 60);

    async fn provide(&mut self, order: &mut Order) -> Result<()> {
        let values = pending_values(order, &[]).await?;
        if values.is_empty() {
            return Ok(());
        }
        if !self.solver.holds_one_value() {
            self.publish(&values).await?;
            return pending_values(order, &values).await.map(drop);
        }

        for (number, value) in values.chunks(1).enumerate() {
            if number > 0 && !is_one_more_valid(order, values.len() - number).await? {
                // The order has failed, and its caller finds the reason.
                break;
            }
            self.publish(value).await?;
            pending_values(order, value).await?;
        }
        Ok(())
    }

    async fn withdraw(&mut self) {
        for record in std::mem::take(&mut self.added) {
            if let Err(error) = self.journal.remove(self.solver, &record).await {
                tracing::warn!("postponing the clean-up after an ACME order: {error:#}");
            }
        }
    }
}

/// The TXT values of the challenges that are yet to be validated. The CA is told to validate those among `ready`.
async fn pending_values(order: &mut Order, ready: &[String]) -> Result<Vec<String>> {
    let mut values = vec![];
    let mut authorizations = order.authorizations();
    while let Some(authorization) = authorizations.next().await {
        let mut authorization = authorization?;
        if authorization.status != AuthorizationStatus::Pending {
            continue;
        }

        let mut challenge =
            authorization.challenge(ChallengeType::Dns01).context("the CA does not offer DNS-01")?;
        let value = challenge.key_authorization().dns_value();
        if ready.contains(&value) {
            challenge.set_ready().await?;
        }
        values.push(value);
    }
    Ok(values)
}

/// Waits until just `remaining` authorizations are pending. Returns false if one has failed.
async fn is_one_more_valid(order: &mut Order, remaining: usize) -> Result<bool> {
    loop {
        tokio::time::sleep(VALIDATION_POLL_INTERVAL).await;

        let mut pending = 0;
        let mut authorizations = order.authorizations();
        while let Some(authorization) = authorizations.next().await {
            match authorization?.refresh().await?.status {
                AuthorizationStatus::Pending => pending += 1,
                AuthorizationStatus::Valid => {}
                _ => return Ok(false),
            }
        }
        if pending <= remaining {
            return Ok(true);
        }
    }
}
