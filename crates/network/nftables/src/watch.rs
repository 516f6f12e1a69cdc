//! Changes of the firewall, for components that work on without them.

use std::io;

use netwatch::{Changes, Firewall};

/// A [`Firewall`] that logs its failure once and then reports nothing.
pub struct Watch(Option<Firewall>);

impl Watch {
    pub fn open() -> Watch {
        Watch(Firewall::open().inspect_err(warn).ok())
    }

    /// The changes that were made until now.
    pub fn pending(&mut self) -> Changes {
        self.0.as_mut().map(Firewall::pending).unwrap_or_default()
    }

    /// Waits for changes. Safe to cancel.
    pub async fn changed(&mut self) -> Changes {
        if let Some(firewall) = &mut self.0
            && let Ok(changes) = firewall.changed().await.inspect_err(warn)
        {
            return changes;
        }
        self.0 = None;
        std::future::pending().await
    }
}

fn warn(error: &io::Error) {
    tracing::warn!(
        %error,
        "failed to watch nftables; rules that another program removes will not be restored"
    );
}
