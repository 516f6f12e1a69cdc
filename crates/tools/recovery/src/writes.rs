//! Writes objects of any kind under a field manager, which the history shows as the client.

use client::{ApiError, JsonApi};
use serde_json::Value;

use crate::error::Failure;
use crate::object::uid;

/// The field manager of a revert, until the fields are handed back. The history shows it as the client.
pub const REVERT_MANAGER: &str = "isopod-undo";

/// How often an update is tried while other writers get in between.
const UPDATE_ATTEMPTS: usize = 20;

pub async fn create(api: &JsonApi, object: &Value, manager: &str) -> Result<Value, ApiError> {
    api.post(&format!("{}?fieldManager={manager}", api.collection_of(object).await?), object).await
}

/// Writes what `edit` makes of `live`, unless that changes nothing. After a conflict, `edit` gets the newer state of the
/// same object. `subresource` is empty or begins with a slash.
pub async fn update(
    api: &JsonApi,
    mut live: Value,
    subresource: &str,
    manager: &str,
    edit: impl Fn(&mut Value) -> Result<(), Failure>,
) -> Result<Value, Failure> {
    let path = format!("{}{subresource}?fieldManager={manager}", api.path_of(&live).await?);
    for _ in 0..UPDATE_ATTEMPTS {
        let mut edited = live.clone();
        edit(&mut edited)?;
        if edited == live {
            return Ok(live);
        }

        match api.put(&path, &edited).await {
            Err(ApiError::Refused { code: 409, .. }) => {}
            answer => return Ok(answer?),
        }
        live = api.live(&live).await?.filter(|newer| uid(newer) == uid(&live)).ok_or(Failure::Changed)?;
    }
    Err(Failure::Changed)
}
