//! The source of informers: an API server's watch cache, with lag and relists. Each informer lags on its own, so a
//! controller sees the kinds out of step with each other.

use std::collections::VecDeque;
use std::sync::Arc;

use client::{Resource, Selection, SourceEvent, WatchSource};
use futures::StreamExt;
use futures::stream::BoxStream;
use kube_apiserver::{SourceEvent as ServerEvent, Wanted};
use tokio::time::{Instant, sleep, sleep_until};

use crate::faults::STALE_FOR;
use crate::world::World;
use crate::{chance, trace};

pub struct LaggingSource {
    pub world: Arc<World>,
    pub process: &'static str,
}

impl WatchSource for LaggingSource {
    fn list_watch(&self, resource: &Resource, selection: &Selection) -> BoxStream<'static, SourceEvent> {
        let wanted = Wanted {
            group: resource.group.clone(),
            version: resource.version.clone(),
            resource: resource.plural.clone(),
            namespace: selection.namespace.clone().unwrap_or_default(),
            labels: selection.labels.clone().unwrap_or_default(),
            fields: selection.fields.clone().unwrap_or_default(),
        };
        let watch = Watch {
            world: self.world.clone(),
            name: format!("{resource} of {}", self.process),
            events: follow(&self.world, &wanted),
            wanted,
            delayed: VecDeque::new(),
        };
        futures::stream::unfold(watch, |mut watch| async move { Some((watch.next().await?, watch)) }).boxed()
    }
}

/// Lists and watches at one server, and at the next when that crashes.
fn follow(world: &Arc<World>, wanted: &Wanted) -> BoxStream<'static, ServerEvent> {
    let connections =
        futures::stream::repeat((world.clone(), wanted.clone())).then(|(world, wanted)| async move {
            let server = world.any_api_server();

            // A client asks for a list that is no older than what it has seen.
            let revision = world.state.lock().revision;
            let caught_up = server.handle.registry().cache.wait_for(revision, STALE_FOR);
            server.life.run_until_cancelled(caught_up).await;

            server.handle.list_watch(wanted).take_until(server.life.cancelled_owned())
        });
    connections.flatten().boxed()
}

struct Watch {
    world: Arc<World>,
    name: String,
    wanted: Wanted,
    events: BoxStream<'static, ServerEvent>,
    /// With the time before which each is not delivered.
    delayed: VecDeque<(Instant, SourceEvent)>,
}

impl Watch {
    async fn next(&mut self) -> Option<SourceEvent> {
        loop {
            let event = match self.delayed.front() {
                None => self.events.next().await?,
                Some(&(due, _)) if due <= Instant::now() => return self.delayed.pop_front().map(|(_, e)| e),
                Some(&(due, _)) => tokio::select! {
                    event = self.events.next() => event?,
                    () = sleep_until(due) => continue,
                },
            };
            match event {
                ServerEvent::Replace { items, resource_version } => {
                    self.delay(SourceEvent::Replace { items, resource_version });
                }
                ServerEvent::Bookmark(version) => {
                    self.delayed.push_back((Instant::now(), SourceEvent::Bookmark(version)));
                }
                _ if self.world.happens(|faults| faults.relists) => self.relist().await?,
                ServerEvent::Applied(object) => self.delay(SourceEvent::Applied(object)),
                ServerEvent::Deleted(object) => self.delay(SourceEvent::Deleted(object)),
            }
        }
    }

    fn delay(&mut self, event: SourceEvent) {
        let mut due = Instant::now();
        if self.world.happens(|faults| faults.lags) {
            let lag = chance::up_to(self.world.faults.lock().lag);
            trace::line("fault", format_args!("{} lag by {lag:.3?}", self.name));
            due += lag;
        }
        self.delayed.push_back((due, event));
    }

    /// Loses what is under way, and what happens until the new list. That is not delayed, which bounds the lag.
    async fn relist(&mut self) -> Option<()> {
        let gap = chance::up_to(self.world.faults.lock().lag);
        trace::line("fault", format_args!("{} are listed again in {gap:.3?}", self.name));
        self.delayed.clear();
        sleep(gap).await;
        self.events = follow(&self.world, &self.wanted);
        let ServerEvent::Replace { items, resource_version } = self.events.next().await? else {
            trace::fail(format_args!("the watch of {} began without a list", self.name));
        };
        self.delayed.push_back((Instant::now(), SourceEvent::Replace { items, resource_version }));
        Some(())
    }
}
