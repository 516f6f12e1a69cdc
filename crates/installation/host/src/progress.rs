//! Reports startup progress: to `isopod up` through the run directory, and to a service manager over its socket.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::time::Instant;

use parking_lot::Mutex;
use tracing::field::{Field, Visit};
use tracing::level_filters::LevelFilter;
use tracing::{Event, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::filter_fn;
use tracing_subscriber::layer::Context;
use tracing_subscriber::registry::LookupSpan;

use crate::notification::notify;
pub use crate::notification::{has_service_manager, service_manager};
use crate::run_dir::{Progress, Step};

static START: Mutex<Option<Start>> = Mutex::new(None);

struct Start {
    run_dir: PathBuf,
    began: Instant,
    progress: Progress,
}

impl Start {
    fn write(&self) {
        // Errors are ignored: only `isopod up` reads the progress, and it has a timeout.
        let _ = self.progress.write(&self.run_dir);
    }
}

pub fn begin(run_dir: &Path) {
    let progress = Progress { pid: std::process::id() as i32, ..Progress::default() };
    let start = Start { run_dir: run_dir.to_owned(), began: Instant::now(), progress };
    start.write();
    *START.lock() = Some(start);
}

pub fn step(what: String) {
    notify(&format!("STATUS={what}"));
    if let Some(start) = START.lock().as_mut() {
        start.progress.steps.push(Step { seconds: start.began.elapsed().as_secs_f64(), what });
        start.write();
    }
}

/// Notifies the service manager that the server is serving.
pub fn answers() {
    notify("READY=1");
}

/// Reports that all components have started.
pub fn ready() {
    if let Some(mut start) = START.lock().take() {
        start.progress.ready = true;
        start.progress.warning = None;
        start.write();
    }
}

/// Whether the start that [`begin`] has announced is complete.
pub fn is_ready() -> bool {
    START.lock().is_none()
}

pub fn is_alive() {
    notify("WATCHDOG=1");
}

pub fn stopping() {
    notify("STOPPING=1");
}

/// Records the latest warning during startup for `isopod up`.
pub fn warnings<S: Subscriber + for<'a> LookupSpan<'a>>() -> impl Layer<S> {
    let filter = logging::Filter::from(LevelFilter::WARN);
    let is_warning = filter_fn(move |metadata| filter.allows(metadata.target(), *metadata.level()));
    Warnings.with_filter(is_warning.with_max_level_hint(LevelFilter::WARN))
}

struct Warnings;

impl<S: Subscriber> Layer<S> for Warnings {
    fn on_event(&self, event: &Event<'_>, _: Context<'_, S>) {
        // Only try the lock: a warning must never block while another is written.
        if let Some(mut start) = START.try_lock()
            && let Some(start) = start.as_mut()
        {
            let mut text = Text::default();
            event.record(&mut text);
            let warning = text.message + &text.fields;
            start.progress.warning = Some(logging::shorten_api_errors(&warning).into_owned());
            start.write();
        }
    }
}

#[derive(Default)]
struct Text {
    message: String,
    fields: String,
}

impl Visit for Text {
    fn record_debug(&mut self, field: &Field, value: &dyn std::fmt::Debug) {
        let _ = match field.name() {
            "message" => write!(self.message, "{value:?}"),
            name => write!(self.fields, " {name}={value:?}"),
        };
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixDatagram;

    use tracing_subscriber::prelude::*;

    use super::*;

    #[test]
    fn a_start_is_reported_to_up_and_to_the_service_manager() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("notify");
        let manager = UnixDatagram::bind(&socket).unwrap();
        service_manager(socket.display().to_string());
        let received = || {
            let mut buffer = [0; 100];
            let length = manager.recv(&mut buffer).unwrap();
            String::from_utf8_lossy(&buffer[..length]).into_owned()
        };
        begin(directory.path());
        step("API server answers".into());
        assert_eq!(received(), "STATUS=API server answers");
        answers();
        assert_eq!(received(), "READY=1");
        tracing::subscriber::with_default(tracing_subscriber::registry().with(warnings()), || {
            tracing::info!("not this");
            tracing::warn!(image = "pause", "cannot import");
            tracing::warn!(target: "kube_client::client::tls::rustls_tls", "Server cert bypassed");
        });
        let progress = Progress::read(directory.path()).unwrap();
        assert_eq!(progress.pid, std::process::id() as i32);
        assert_eq!(progress.steps[0].what, "API server answers");
        assert_eq!(progress.warning.as_deref(), Some("cannot import image=\"pause\""));
        assert!(!progress.ready);
        ready();
        assert!(Progress::read(directory.path()).unwrap().ready);
    }
}
