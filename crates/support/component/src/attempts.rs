//! How a component tells its node whether it could apply its state, such as kube-proxy's rules to the kernel.

use std::fmt::Display;
use std::panic::{AssertUnwindSafe, resume_unwind};

use futures::FutureExt as _;
use tokio::sync::watch;

/// The outcome of a component's last attempt.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Attempt {
    /// The first attempt has not ended.
    #[default]
    Pending,
    Succeeded,
    /// With the error's first line.
    Failed(String),
}

/// Holds a component's last [`Attempt`]. Clones share it.
///
/// A component reports only failures that it retries, so that the report ends with its cause. An object that the
/// component refuses is that object's fault, and no failed attempt.
#[derive(Clone, Debug, Default)]
pub struct Attempts(watch::Sender<Attempt>);

impl Attempts {
    /// Reports that the component's whole state is in effect.
    pub fn succeeded(&self) {
        self.set(Attempt::Succeeded);
    }

    /// Reports that some of the state is not in effect.
    pub fn failed(&self, error: impl Display) {
        // Further lines of nft's errors quote rules, which name other people's objects.
        let text = format!("{error:#}");
        self.set(Attempt::Failed(text.lines().next().unwrap_or_default().to_owned()));
    }

    /// Runs the component, and reports its error or panic as a failed attempt.
    pub async fn observe(self, component: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
        match AssertUnwindSafe(component).catch_unwind().await {
            Ok(outcome) => outcome.inspect_err(|error| self.failed(error)),
            Err(panic) => {
                self.failed("the component has crashed");
                resume_unwind(panic)
            }
        }
    }

    /// The outcome that was last reported.
    pub fn last(&self) -> Attempt {
        self.0.borrow().clone()
    }

    /// The receiver wakes only if an outcome differs from the previous outcome.
    pub fn subscribe(&self) -> watch::Receiver<Attempt> {
        self.0.subscribe()
    }

    fn set(&self, attempt: Attempt) {
        self.0.send_if_modified(|last| std::mem::replace(last, attempt) != *last);
    }
}
