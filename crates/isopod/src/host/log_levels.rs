//! Which log events are shown, in the log and in the progress of `isopod up` alike.

use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// The events up to `level`, without those of libraries that would mislead.
pub fn up_to(level: LevelFilter) -> Targets {
    Targets::new()
        .with_default(level)
        // Callers log their failed requests; the client library would log them again, even while `up` waits for the server.
        .with_target("kube_client::client::builder", LevelFilter::OFF)
        // It warns of each request by which a token finds its cluster, which is verified afterwards.
        .with_target("kube_client::client::tls", LevelFilter::ERROR)
}
