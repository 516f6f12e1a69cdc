//! Reads the journal for the list of changes and for the rule on downgrades.

use client::JsonApi;
use journal::Journal;
use recovery::error::cannot;

use crate::error::Error;

/// Reads the journal, or returns an empty one if the user may not read it.
pub async fn read_journal(api: &JsonApi) -> Result<Journal, Error> {
    Ok(Journal::read_if_allowed(api)
        .await
        .map_err(cannot("read the journal of restores and updates".into()))?)
}
