//! Sets up the logging of an Isopod process: which lines are written, and how they look.
//!
//! `components` gives Rust's modules the names that users know, and a [`Filter`] gives each component a level. The
//! filter can change while the process runs, through [`set`] or the socket of [`control`].
//!
//! # Invariants
//!
//! - Spans at info level are enabled under every filter, so a warning always names its object.

mod api_errors;
mod components;
pub mod control;
mod filter;
mod format;
mod output;

use std::io::IsTerminal;
use std::sync::{LazyLock, OnceLock};

pub use api_errors::shorten_api_errors;
pub use filter::{Filter, ParseError};
pub use output::{flush, write_in_background};
use tokio::sync::watch;
use tracing::level_filters::LevelFilter;
use tracing::subscriber::Interest;
use tracing::{Level, Metadata};
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::{self, Context};
use tracing_subscriber::{Layer, Registry};

/// The log filter that this process started with.
static INITIAL: OnceLock<Filter> = OnceLock::new();
/// The log filter that is in effect now.
static CURRENT: LazyLock<watch::Sender<Filter>> = LazyLock::new(|| watch::Sender::new(Filter::default()));

/// Returns the `tracing` layer that writes the log to standard error, with `filter` as the initial filter.
pub fn layer(filter: Filter) -> impl Layer<Registry> {
    set(INITIAL.get_or_init(|| filter).clone());

    let allows_colors = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    layer_for(|| output::Output, allows_colors && std::io::stderr().is_terminal())
}

fn layer_for(writer: impl for<'a> MakeWriter<'a> + 'static, colors: bool) -> impl Layer<Registry> {
    tracing_subscriber::fmt::layer()
        .with_writer(writer)
        .with_ansi(colors)
        .event_format(format::Line)
        .with_filter(CurrentFilter)
}

/// The filter that this process started with.
pub fn initial() -> Filter {
    INITIAL.get().cloned().unwrap_or_default()
}

/// Returns a receiver that has the current log filter, and is notified when the filter changes.
pub fn subscribe() -> watch::Receiver<Filter> {
    CURRENT.subscribe()
}

/// Replaces the log filter of this process.
pub fn set(filter: Filter) {
    CURRENT.send_replace(filter);
    // Each log statement caches whether it is enabled, so a disabled statement never consults the filter.
    tracing::callsite::rebuild_interest_cache();
}

/// A `tracing` filter that applies whichever log filter is in effect at the time.
struct CurrentFilter;

impl CurrentFilter {
    fn allows(metadata: &Metadata<'_>) -> bool {
        // Spans up to info level are always enabled: a span names the object in the lines of every component, and may
        // have been opened before the filter changed.
        let is_context = metadata.is_span() && *metadata.level() <= Level::INFO;
        is_context || CURRENT.borrow().allows(metadata.target(), *metadata.level())
    }
}

impl<S> layer::Filter<S> for CurrentFilter {
    fn enabled(&self, metadata: &Metadata<'_>, _: &Context<'_, S>) -> bool {
        Self::allows(metadata)
    }

    fn callsite_enabled(&self, metadata: &'static Metadata<'static>) -> Interest {
        if Self::allows(metadata) { Interest::always() } else { Interest::never() }
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(CURRENT.borrow().most_verbose().max(LevelFilter::INFO))
    }
}

#[cfg(test)]
mod tests {
    use tracing_subscriber::prelude::*;

    use super::*;
    use crate::control::{Listener, Request, ask};

    /// The only test that changes the filter of the process.
    #[tokio::test]
    async fn the_filter_changes_through_the_socket_and_lines_keep_their_spans() {
        let log = tempfile::NamedTempFile::new().unwrap();
        set("warn".parse().unwrap());
        tracing_subscriber::registry().with(layer_for(log.reopen().unwrap(), false)).init();
        let span = tracing::info_span!(target: "client::workers", "reconcile", key = %"shop/web");
        let write = |round: u8| {
            let _entered = span.enter();
            tracing::debug!(target: "kube_controller_manager::deployment::plan", round, "scaling");
            tracing::debug!(target: "kubelet::pod", round, "starting");
        };

        // The path is too long for a socket's address, and a killed process has left its socket there.
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("d".repeat(120));
        std::fs::create_dir(&directory).unwrap();
        std::fs::write(directory.join(control::SOCKET), "").unwrap();
        let listener = Listener::start(&directory).unwrap();

        write(1);
        ask(&directory, &Request::Set("warn,deployment=debug".parse().unwrap())).await.unwrap();
        assert_eq!(ask(&directory, &Request::Get).await.unwrap(), "warn,deployment=debug");
        write(2);
        assert_eq!(ask(&directory, &Request::Reset).await.unwrap(), "info");
        write(3);

        let error = api_errors::tests::forbidden("exceeded quota");
        tracing::warn!(target: "kubelet", %error, pod = "web", "failed to create a mirror pod");
        tracing::warn!(target: "kubelet", error = error.to_string(), "failed: {error}");

        let text = std::fs::read_to_string(log.path()).unwrap();
        let lines: Vec<_> = text.lines().map(|line| line.split_once(' ').unwrap().1).collect();
        let expected = [
            "DEBUG deployment: reconcile{key=shop/web}: scaling round=2",
            " INFO isopod: changed the log filter filter=info",
            r#" WARN kubelet: failed to create a mirror pod error=exceeded quota: Forbidden pod="web""#,
            r#" WARN kubelet: failed: exceeded quota: Forbidden error="exceeded quota: Forbidden""#,
        ];
        assert_eq!(lines, expected);

        drop(listener);
        assert_eq!(ask(&directory, &Request::Get).await.unwrap_err().kind(), std::io::ErrorKind::NotFound);
    }
}
