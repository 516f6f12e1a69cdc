//! The one request that acts: it restarts an application, and streams the progress and the verdict.
//!
//! The stream has one JSON object on each line. `{"line": TEXT}` is what the command would print, and `{}` only keeps
//! the connection open. The last is `{"answers": BOOLEAN}`, with the `message` of a failure, and `"undecided": true`
//! if a new image has neither passed nor failed.

mod new_images;

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use anyhow::anyhow;
use application::restart::{Refusal, Restart};
use application::{FindError, ObjectRef};
use bytes::Bytes;
use client::JsonApi;
use client::path::{query_value, segment};
use futures::{StreamExt as _, stream};
use http::{Method, Request, StatusCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;

pub use self::new_images::OwnCommand;
use crate::api::{self, Viewer};
use crate::reply::{self, Failure, Reply};

/// How many restarts one server runs at once. Each has a thread for up to some minutes.
const RUNNING_MAX: usize = 32;
/// How many of these may be in one namespace, so that one tenant's broken applications leave room for the others.
const RUNNING_PER_NAMESPACE_MAX: usize = 4;
/// How many lines wait for a slow browser. Further lines are dropped, but never the verdict.
const LINES_MAX: usize = 256;
/// Proxies and mobile networks drop a connection that is silent for a minute.
const KEEP_ALIVE_EVERY: Duration = Duration::from_secs(10);

/// The applications that this server is restarting.
static RUNNING: Mutex<BTreeSet<ObjectRef>> = Mutex::new(BTreeSet::new());

/// Restarts the application `name` with the viewer's rights. Once this has returned, the restart finishes even if the
/// reply is dropped.
pub async fn run(viewer: &Viewer, namespace: &str, name: &str) -> Result<Reply, Failure> {
    let Some(login) = viewer.login.as_ref().filter(|login| login.may_restart) else {
        return Err(Failure::new(
            StatusCode::FORBIDDEN,
            "only a login with the right to restart may do that",
        ));
    };
    segment(namespace)?;

    let api = JsonApi::new(signing_as(&viewer.cluster, history::console_client(&login.name)));
    let restart = api::in_time(async { Ok(Restart::prepare(&api, namespace, name).await?) }).await?;
    let turn = Turn::take(restart.application.object())?;
    tracing::info!(
        login = login.name,
        namespace,
        application = restart.application.name,
        "restarting an application"
    );

    let (sender, lines) = mpsc::channel(LINES_MAX);
    let own_command = login.own_command.clone();
    let outcome = tokio::spawn(async move {
        let outcome = carry_out(api, restart, own_command, sender).await;
        drop(turn);
        outcome
    });
    Ok(progress(lines, outcome))
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Failure {
        match refusal {
            Refusal::Api(error) | Refusal::Unknown(FindError::Api(error)) => error.into(),
            Refusal::Unknown(error) => Failure::new(StatusCode::NOT_FOUND, error),
            Refusal::Unfit(reason) => Failure::new(StatusCode::CONFLICT, reason),
            Refusal::Forbidden(reason) => Failure::new(StatusCode::FORBIDDEN, reason),
        }
    }
}

/// An application's place in [`RUNNING`].
struct Turn(ObjectRef);

impl Turn {
    fn take(application: ObjectRef) -> Result<Turn, Failure> {
        let mut running = RUNNING.lock();
        if running.contains(&application) {
            let message = format!("{} is being restarted already", application.name);
            return Err(Failure::new(StatusCode::CONFLICT, message));
        }
        let in_namespace = running.iter().filter(|other| other.namespace == application.namespace).count();
        if running.len() >= RUNNING_MAX || in_namespace >= RUNNING_PER_NAMESPACE_MAX {
            let message = "too many applications are being restarted. Try again in a minute";
            return Err(Failure::new(StatusCode::TOO_MANY_REQUESTS, message));
        }

        running.insert(application.clone());
        Ok(Turn(application))
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        RUNNING.lock().remove(&self.0);
    }
}

/// A client whose writes have this field manager, unless they name their own. The history shows it beside the user.
fn signing_as(cluster: &kube::Client, manager: String) -> kube::Client {
    let (inner, parameter) = (cluster.clone(), format!("fieldManager={}", query_value(&manager)));

    let service = tower::service_fn(move |mut request: Request<kube::client::Body>| {
        let (inner, parameter) = (inner.clone(), parameter.clone());
        async move {
            let query = request.uri().query();
            if request.method() != Method::GET && !query.is_some_and(|query| query.contains("fieldManager="))
            {
                let separator = if query.is_some() { '&' } else { '?' };
                *request.uri_mut() = format!("{}{separator}{parameter}", request.uri()).parse()?;
            }
            Ok::<_, tower::BoxError>(inner.send(request).await?)
        }
    });
    kube::Client::new(service, cluster.default_namespace())
}

/// Runs the commands' own code, which prints its progress and cannot move between threads. Returns the stream's last line.
async fn carry_out(
    api: JsonApi,
    restart: Restart,
    own_command: OwnCommand,
    lines: mpsc::Sender<String>,
) -> Value {
    // The runtime drops this task when the server stops, and the thread must then end too.
    let (_alive, stopped) = oneshot::channel::<()>();

    let working = tokio::task::spawn_blocking(move || {
        let work = async {
            if restart.is_of_project() {
                compose::restart(&api, &restart).await
            } else if new_images::update_instead(&api, &restart, &own_command).await? {
                Ok(true)
            } else {
                restart.roll_out(&api).await
            }
        };
        let until_stopped = async {
            tokio::select! {
                biased;
                _ = stopped => Err(anyhow!("the server has stopped")),
                outcome = Box::pin(work) => outcome,
            }
        };
        terminal::redirect(
            move |text| drop(lines.try_send(text)),
            || Handle::current().block_on(until_stopped),
        )
    });

    match working.await.unwrap_or_else(|error| Err(error.into())) {
        Ok(answers) => json!({"answers": answers}),
        Err(error) if error.is::<terminal::Undecided>() => {
            json!({"answers": false, "undecided": true, "message": format!("{error:#}")})
        }
        Err(error) => json!({"answers": false, "message": format!("{error:#}")}),
    }
}

fn progress(lines: mpsc::Receiver<String>, outcome: JoinHandle<Value>) -> Reply {
    let lines = stream::unfold(lines, |mut lines| async move {
        let event = match tokio::time::timeout(KEEP_ALIVE_EVERY, lines.recv()).await {
            Ok(line) => json!({"line": line?.trim_end()}),
            Err(_) => json!({}),
        };
        Some((Ok(event), lines))
    });

    let events = lines.chain(stream::once(async { outcome.await.map_err(io::Error::other) }));
    reply::stream(events.map(|event| event.map(|event| Bytes::from(format!("{event}\n")))))
}

#[cfg(test)]
mod tests;
