//! Container exit events. containerd serves its own event stream on the CRI socket; other runtimes may have
//! `GetContainerEvents`; otherwise the caller relists periodically.

use std::time::Duration;

use prost::Message;
use tokio_util::sync::CancellationToken;

use crate::api::*;
use crate::client::{Cri, CriError, Result};

/// The source of runtime events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Source {
    Containerd,
    Cri,
    /// There are no events: containers must be listed.
    Listing,
}

#[derive(Debug)]
pub enum Event {
    /// This container or sandbox exited.
    Changed(String),
    /// The event stream broke: the runtime may have exited.
    Interrupted,
    /// Events may have been missed or are unavailable: all pods must be synced.
    Relist,
}

pub(crate) const CONTAINERD: &str = "/containerd.services.events.v1.Events/Subscribe";
const GET_EVENTS: &str = "/runtime.v1.RuntimeService/GetContainerEvents";
/// The relist period if the runtime provides no events.
const LISTING_PERIOD: Duration = Duration::from_secs(1);

/// Watches the runtime's events until `shutdown`, reconnecting as needed.
pub async fn follow(cri: Cri, shutdown: CancellationToken, notify: impl Fn(Event)) {
    let mut source = Source::Containerd;
    let mut interrupted = false;
    while !shutdown.is_cancelled() {
        let began = tokio::time::Instant::now();
        let result = tokio::select! {
            _ = shutdown.cancelled() => return,
            r = async { match source {
                Source::Containerd => containerd(&cri, &notify).await,
                Source::Cri => cri_events(&cri, &notify).await,
                Source::Listing => {
                    tokio::time::sleep(LISTING_PERIOD).await;
                    notify(Event::Relist);
                    Ok(())
                }
            } } => r,
        };
        match result {
            Err(CriError::Unimplemented(_)) => {
                source = match source {
                    Source::Containerd => Source::Cri,
                    _ => Source::Listing,
                };
                tracing::info!(?source, "the runtime has no such event stream");
            }
            Err(error) => {
                // Log an outage only once, however long it lasts.
                interrupted &= began.elapsed() < Duration::from_secs(5);
                if !std::mem::replace(&mut interrupted, true) {
                    tracing::warn!(%error, "lost the container runtime's event stream; reconnecting");
                }
                notify(Event::Interrupted);
                tokio::select! {
                    _ = shutdown.cancelled() => return,
                    _ = tokio::time::sleep(Duration::from_secs(1)) => {}
                }
            }
            Ok(()) => {}
        }
    }
}

async fn containerd(cri: &Cri, notify: &impl Fn(Event)) -> Result<()> {
    let filters = vec![r#"namespace=="k8s.io",topic=="/tasks/exit""#.to_owned()];
    let mut stream =
        cri.stream::<_, Envelope>(CONTAINERD, SubscribeRequest { filters }, Some("k8s.io")).await?;
    notify(Event::Relist);
    while let Some(envelope) = stream.message().await? {
        let Some(any) = envelope.event else { continue };
        // Exec processes exit under their own ID; ignore those events.
        match TaskExit::decode(any.value.as_slice()) {
            Ok(exit) if exit.id == exit.container_id => notify(Event::Changed(exit.container_id)),
            _ => {}
        }
    }
    Err(CriError::Unavailable("event stream ended".into()))
}

async fn cri_events(cri: &Cri, notify: &impl Fn(Event)) -> Result<()> {
    let mut stream = cri.stream::<_, ContainerEventResponse>(GET_EVENTS, Empty {}, None).await?;
    notify(Event::Relist);
    while let Some(event) = stream.message().await? {
        if event.container_event_type() == ContainerEventType::Stopped {
            notify(Event::Changed(event.container_id));
        }
    }
    Err(CriError::Unavailable("event stream ended".into()))
}
