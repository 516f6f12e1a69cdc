//! Starts this server's part in notifications, and serves `isopod notify test`.

use std::sync::{Arc, Weak};
use std::time::Duration;

use apimachinery::status::Status;
use client::Client;
use component::Supervisor;
use futures::FutureExt as _;
use kube_apiserver::Handle;
use notify::Notifier;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::identities::Elections;
use super::shared_settings;

const LEASE: &str = "isopod-notify";
/// A sound start may take this long, however short `--notify-after` is.
const START_DELAY_MIN: Duration = Duration::from_secs(60);

/// Reports a server that waits too long for the others. `ready` is cancelled once its API server answers.
pub fn watch_start(
    shared: &shared_settings::Config,
    ready: CancellationToken,
) -> Option<AbortOnDropHandle<()>> {
    if !shared.is_shared {
        return None;
    }

    // Settings that cannot be used are reported once the store is open.
    let on_disk =
        cluster_settings::resolve(&shared.settings).and_then(|resolved| (shared.parse)(resolved.flags));
    let mut config = on_disk.unwrap_or_else(|_| shared.initial.clone()).notifications?;
    config.delay = config.delay.max(START_DELAY_MIN);

    let reporting = notify::report_slow_start(config, move || ready.is_cancelled());
    Some(AbortOnDropHandle::new(erased::spawn(reporting)))
}

/// `config` is `None` if notifications are off.
pub fn start(
    components: &mut Supervisor,
    config: Option<notify::Config>,
    server: &membership::Config,
    elections: &Elections,
    api: &Handle,
    admin: &Client,
) {
    let Some(config) = config else { return serve_test(api, Weak::new()) };
    let notifier = Arc::new(Notifier::new(config, &server.tasks));
    serve_test(api, Arc::downgrade(&notifier));

    let context = (notifier, elections.of(LEASE), admin.clone());
    components.keep_running("notifications", move |shutdown| {
        let (notifier, election, admin) = context.clone();
        async move {
            Box::pin(notifier.run(&admin, election, shutdown)).await;
            Ok(())
        }
    });
}

/// The caller chooses neither the URL nor the text.
fn serve_test(api: &Handle, notifier: Weak<Notifier>) {
    let answer = move |method: http::Method, _: bytes::Bytes| {
        let notifier = notifier.upgrade();
        async move {
            if method != http::Method::POST {
                return Err(Status::no_such_method());
            }
            let notifier = notifier.ok_or_else(|| {
                Status::bad_request(
                    "notifications are off: start the server with --notify-url or --notify-heartbeat-url",
                )
            })?;
            serde_json::to_value(notifier.test().await).map_err(Status::internal)
        }
        .boxed()
    };
    api.extend(notify::TEST_PATH, Box::new(answer));
}
