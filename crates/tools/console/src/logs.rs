//! A container's log, with what the page needs to mark every gap in it. `web/log-follower.js` reads the stream.
//!
//! The stream's first line is the time of the first line in the node's log file, or empty if the file is. The log's
//! last [`LINES_MAX`] lines follow, each after its own time. If the first two times differ, the tail is not the whole file.

use std::io;

use bytes::Bytes;
use client::path::query_value;
use client::{JsonApi, Resource};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::BodyExt as _;

use crate::reply::{self, Failure, Reply};

/// `web/log-lines.js` keeps as many.
const LINES_MAX: u32 = 5000;
/// Enough for a line's time, with nanoseconds and a zone.
const TIME_BYTES: u32 = 40;

/// Follows the container's present run, or returns its previous run if `previous` is not empty.
pub async fn read(
    cluster: &kube::Client,
    namespace: &str,
    pod: &str,
    container: &str,
    previous: &str,
) -> Result<Reply, Failure> {
    let api = JsonApi::new(cluster.clone());
    let is_previous = !previous.is_empty();
    let pod = Resource::new("", "v1", "pods").object_path(Some(namespace), pod)?;
    let log =
        format!("{pod}/log?container={}&timestamps=true&previous={is_previous}", query_value(container));

    let head = api.text(&format!("{log}&limitBytes={TIME_BYTES}")).await?;
    let first_time = Bytes::from(format!("{}\n", head.split_whitespace().next().unwrap_or_default()));

    let tail = api.stream(&format!("{log}&tailLines={LINES_MAX}&follow={}", !is_previous)).await?;
    Ok(reply::stream(stream::iter([Ok(first_time)]).chain(tail.into_data_stream().map_err(io::Error::other))))
}
