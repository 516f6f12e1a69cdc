//! The snapshot that is the last way back. The command deletes none, so a prompt repetition saves no further one.

use std::ops::ControlFlow;
use std::time::Duration;

use admin_api::{Call, Request};
use anyhow::{Context, Result};
use jiff::Timestamp;
use serde::Deserialize;
use terminal::print_line;

use crate::plan::Plan;
use crate::session::Session;

/// A restore loses the changes since the snapshot, so an older one is not used again.
const AGE_MAX: Duration = Duration::from_secs(3600);
/// A listing includes the bucket, which may be out of reach.
const LISTING_LIMIT: Duration = Duration::from_secs(20);

/// What `isopod snapshot list` gets from a server.
#[derive(Deserialize)]
struct Listing {
    server: String,
    /// The server's directory comes first.
    locations: Vec<Location>,
}

#[derive(Deserialize)]
struct Location {
    snapshots: Vec<Snapshot>,
}

#[derive(Deserialize)]
struct Snapshot {
    path: String,
    saved: Timestamp,
}

impl Listing {
    /// The newest snapshot in the server's directory that was saved under `name`, if it is recent.
    fn recent(&self, name: &str, now: Timestamp) -> Option<&Snapshot> {
        let prefix = format!("{name}-{}-", self.server);
        let has_name = |path: &str| path.rsplit('/').next().is_some_and(|file| file.starts_with(&prefix));

        let snapshots = self.locations.first()?.snapshots.iter();
        let newest =
            snapshots.filter(|snapshot| has_name(&snapshot.path)).max_by_key(|snapshot| snapshot.saved);
        // The server's clock may be a little ahead.
        newest.filter(|snapshot| now.duration_since(snapshot.saved).unsigned_abs() < AGE_MAX)
    }
}

/// Saves a snapshot, unless a recent attempt at the same upgrade has left one.
pub async fn provide(session: &Session, plan: &Plan) -> Result<()> {
    let name = plan.snapshot_name();
    let listing =
        list(session).await.inspect_err(|error| tracing::debug!(%error, "cannot list the snapshots"));
    if let Ok(listing) = &listing
        && let Some(snapshot) = listing.recent(&name, Timestamp::now())
    {
        print_line!(
            "an earlier attempt within the hour has saved a snapshot on {}: {}",
            listing.server,
            snapshot.path
        );
        return Ok(());
    }

    let failure = "nothing was changed, as no snapshot was saved. To do without one, pass --no-snapshot";
    // Otherwise a restore would bring their Jobs back, without the image.
    session.without_helpers(async { save(session, name).await.context(failure) }).await
}

async fn list(session: &Session) -> Result<Listing> {
    let asking = async {
        let call = Call::start(session.api.kube(), &Request::ListSnapshots).await?;
        call.finish(|_, _| ControlFlow::Continue(())).await
    };
    Ok(serde_json::from_value(tokio::time::timeout(LISTING_LIMIT, asking).await??)?)
}

async fn save(session: &Session, name: String) -> Result<()> {
    let call = Call::start(session.api.kube(), &Request::CreateSnapshot { name }).await?;
    let server = call.server().to_owned();
    let saved = call.finish(|_, _| ControlFlow::Continue(())).await?;

    let path = saved["path"].as_str().context("the server does not name the file")?;
    print_line!("saved a snapshot on {server}: {path}");
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_recent_snapshot_of_the_same_upgrade_on_the_server_is_used_again() {
        let now: Timestamp = "2027-01-01T12:00:00Z".parse().unwrap();
        for (path, time, is_used) in [
            ("/snapshots/a-to-b-one-20270101.tar.gz", "11:01", true),
            ("/snapshots/a-to-b-one-20270101.tar.gz", "12:01", true),
            ("/snapshots/a-to-b-one-20270101.tar.gz", "10:59", false),
            ("/snapshots/a-to-b-one-20270101.tar.gz", "14:00", false),
            ("/snapshots/a-to-c-one-20270101.tar.gz", "11:59", false),
            ("/snapshots/a-to-b-two-20270101.tar.gz", "11:59", false),
        ] {
            let snapshot = |path: &str, time: &str| json!({"path": path, "bytes": 1, "saved": format!("2027-01-01T{time}:00Z")});
            let old = snapshot("/snapshots/a-to-b-one-20261231.tar.gz", "01:00");
            let uploaded = snapshot("s3://bucket/a-to-b-one-20261231.tar.gz", "11:59");
            let listing: Listing = serde_json::from_value(json!({"server": "one", "locations": [
                {"path": "/snapshots", "snapshots": [old, snapshot(path, time)]},
                {"path": "s3://bucket", "snapshots": [uploaded]},
            ]}))
            .unwrap();

            let found = listing.recent("a-to-b", now).map(|snapshot| snapshot.path.as_str());
            assert_eq!(found, is_used.then_some(path), "{path} at {time}");
        }
    }
}
