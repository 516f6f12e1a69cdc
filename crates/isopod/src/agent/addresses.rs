//! An agent follows the addresses of its machine.
//!
//! It starts at a new address with the serving certificate that it has. Its kubelet then lists the new address and
//! thereby releases the old one, so two agents that have swapped addresses do not wait for each other.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use backoff::Backoff;
use machine::{Assumptions, Role};
use tokio_util::sync::CancellationToken;

use super::certificates::Identity;
use super::member::Member;
use crate::host::forwarding;
use crate::host::run_dir::Record;
use crate::settings::ServerFlags;

/// Nodes behind different routers may have the same private address for good.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(600));

/// `flags` are those that a server with this node would have.
pub fn config(flags: &ServerFlags) -> machine::Config {
    machine::Config {
        role: Role::Agent,
        is_new: false,
        may_have_mapped_ip: super::has_joined(&flags.data_dir) && !flags.pod_network_needs_node_ip(),
        enables_ipv6_forwarding: Record::enables_forwarding(&flags.run_dir, forwarding::IPV6),
        ..flags.machine_config()
    }
}

/// Prepares the machine for the node's components, and cancels `end` when it changes.
pub fn follow(
    flags: &ServerFlags,
    assumed: Assumptions,
    member: &Arc<Member>,
    end: &CancellationToken,
) -> Result<()> {
    let config = config(flags);
    machine::prepare(&config, &assumed)?;
    assumed.record(&config.file);

    tokio::spawn(end.clone().run_until_cancelled_owned(keep_certified(member.clone())));
    let end = end.clone();
    tokio::spawn(async move {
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
