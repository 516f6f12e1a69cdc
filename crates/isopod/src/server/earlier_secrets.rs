//! Connects the earlier values of Secrets, which `isopod undo` needs, to the API server's store and authorizers.

use std::sync::Arc;
use std::time::Duration;

use apimachinery::status::Status;
use bytes::Bytes;
use changes::records::SECRETS_PATH;
use futures::FutureExt as _;
use http::Method;
use kube_apiserver::Handle;
use kube_apiserver::encryption::{EARLIER_SECRETS, Encrypted};
use kube_apiserver::interfaces::RequestInfo;
use kube_apiserver::server::Asked;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use undo::secrets::{Config, EarlierSecrets};

/// A store without a quorum does not keep the server from stopping for longer.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause between two searches for values with an outdated key.
const REWRITE_PAUSE: Duration = Duration::from_secs(2);

/// Keeps the earlier values of Secrets in a running server.
pub struct Keeper {
    secrets: Arc<EarlierSecrets>,
    /// Notified when a Secret is written as it is, which is how users move Secrets to a new key of their own.
    migrated: Arc<Notify>,
    stop: CancellationToken,
    task: AbortOnDropHandle<()>,
}

impl Keeper {
    pub fn start(retention: Duration, api: &Handle) -> Keeper {
        let secrets = Arc::new(EarlierSecrets::new(Config { prefix: EARLIER_SECRETS, retention }));
        let reading = secrets.clone();
        api.add_reader(SECRETS_PATH, Box::new(move |asked| answer(reading.clone(), asked).boxed()));

        let migrated = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let task = erased::spawn(run(secrets.clone(), api.clone(), migrated.clone(), stop.clone()));
        Keeper { secrets, migrated, stop, task: AbortOnDropHandle::new(task) }
    }

    /// A function to call with each write of this server.
    pub fn observer(&self) -> impl Fn(&history::Write) + Send + Sync + use<> {
        let secrets = self.secrets.clone();
        let migrated = self.migrated.clone();
        move |write| {
            if !write.group.is_empty() || write.resource != "secrets" {
                return;
            }
            match (&write.before, &write.after) {
                (Some(before), Some(after)) if before.body == after.body => migrated.notify_one(),
                _ => secrets.record(write),
            }
        }
    }

    /// Stores the last values, and lets go of the store.
    pub async fn close(self) {
        self.stop.cancel();
        if tokio::time::timeout(CLOSE_TIMEOUT, self.task).await.is_err() {
            tracing::warn!(
                "timed out saving the previous values of Secrets at shutdown; `isopod undo` may be unable to undo the \
                 latest changes to Secrets"
            );
        }
    }
}

async fn run(secrets: Arc<EarlierSecrets>, api: Handle, migrated: Arc<Notify>, stop: CancellationToken) {
    stop.run_until_cancelled(api.ready()).await;

    let following = async {
        if let Some(store) = api.encryption() {
            stop.run_until_cancelled(follow_keys(store, &migrated)).await;
        }
    };
    tokio::join!(secrets.run(&*api.registry().store, &stop), following);
}

/// Moves the values to the current key, at the start and whenever Secrets are moved, since no client can do that.
async fn follow_keys(store: &Encrypted, migrated: &Notify) {
    loop {
        if store.encrypts(EARLIER_SECRETS.as_bytes())
            && let Err(error) = store.rewrite(EARLIER_SECRETS).await
        {
            tracing::warn!(%error, "failed to re-encrypt the previous Secret values that are kept for `isopod undo`; trying again");
            migrated.notify_one();
        }
        tokio::time::sleep(REWRITE_PAUSE).await;
        migrated.notified().await;
    }
}

async fn answer(secrets: Arc<EarlierSecrets>, asked: Asked) -> Result<(&'static str, Bytes), Status> {
    if asked.method != Method::GET {
        return Err(Status::no_such_method());
    }

    // The second question is for authorizers that make an exception of Secrets.
    for (verb, group, resource) in [("*", "*", "*"), ("list", "", "secrets")] {
        let request = RequestInfo {
            verb: verb.into(),
            is_resource: true,
            group: group.into(),
            resource: resource.into(),
            ..RequestInfo::default()
        };
        if !asked.allows(&request).await {
            return Err(Status::forbidden(
                "secrets",
                "",
                "",
                "only cluster administrators may read earlier values",
            ));
        }
    }

    let query = history::Query::parse(&asked.query)?;
    let page = secrets.read(&*asked.server.registry.store, &query).await.map_err(Status::internal)?;
    Ok(("application/json", serde_json::to_vec(&page).map_err(Status::internal)?.into()))
}
