//! Writes objects of any kind under a field manager, which the history shows as the client.

use client::{ApiError, JsonApi};
use serde_json::Value;

use crate::error::Failure;
use crate::object::uid;

/// The field manager under which an undo writes, until it hands the fields back to their earlier managers. The history
/// shows this name as the client.
pub const UNDO_MANAGER: &str = "isopod-undo";

/// The most attempts at an update that keeps conflicting with other writers.
const UPDATE_ATTEMPTS: usize = 20;

pub async fn create(api: &JsonApi, object: &Value, manager: &str) -> Result<Value, ApiError> {
    api.post(&format!("{}?fieldManager={manager}", api.collection_of(object).await?), object).await
}

/// Applies `edit` to the object `live` and writes the result, unless the edit changes nothing. Returns the object as it
/// is afterwards. After a conflict, `edit` gets the newer state of the same object. `subresource` is empty or begins
/// with a slash. `manager` is the field manager. Fails with [`Failure::Changed`] if a conflict shows that the object
/// was deleted or replaced, or if the conflicts do not end.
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
