//! An agent follows the addresses of its machine.
//!
//! It starts at a new address with the serving certificate that it has. Its kubelet then lists the new address and
//! thereby releases the old one, so two agents that have swapped addresses do not wait for each other.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use host::forwarding;
use host::run_dir::Record;
use machine::{Assumptions, Role};
use tokio_util::sync::CancellationToken;

use super::certificates::Identity;
use super::member::Member;

/// Nodes behind different routers may have the same private address for good.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

pub fn config(node: &node::Config) -> machine::Config {
    machine::Config {
        enables_ipv6_forwarding: Record::enables_forwarding(&node.run_dir, forwarding::IPV6),
        ..node.machine_config(Role::Agent, super::cluster::has_joined(&node.data_dir))
    }
}

/// Prepares the machine for the node's components, and cancels `end` when it changes.
pub fn follow(
    node: &node::Config,
    assumed: Assumptions,
    member: &Arc<Member>,
    end: &CancellationToken,
) -> Result<()> {
    let config = config(node);
    machine::prepare(&config, &assumed)?;
    assumed.record(&config.file);

    erased::spawn(end.clone().run_until_cancelled_owned(keep_certified(member.clone())));
    let end = end.clone();
    erased::spawn(async move {
        end.run_until_cancelled(machine::changed(move || config.clone(), &assumed)).await;
        end.cancel();
    });
    Ok(())
}

/// Requests a serving certificate whenever the stored one lacks an address of the node.
async fn keep_certified(member: Arc<Member>) {
    let certificates = &member.certificates;
    let mut delays = RETRY.delays();
    loop {
        tokio::time::sleep(delays.next_delay()).await;
        if certificates.stored_with_addresses(Identity::Serving).is_some() {
            continue;
        }

        match certificates.request(&member.node.kube(), Identity::Serving).await {
            Ok(_) => tracing::info!("the kubelet's certificate now names this node's addresses"),
            Err(error) => tracing::warn!(
                "failed to get a kubelet serving certificate for this node's addresses: {error:#}; trying again"
            ),
        }
    }
}
