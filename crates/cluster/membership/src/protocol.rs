//! The version of the requests to [`crate::members::PATH`], and the refusal of one that a server does not know.

use apimachinery::status::Status;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Rises with each release that adds a form of request.
const VERSION: u32 = 2;
/// The reason in the refusal of a request of a later version.
const UNKNOWN_REQUEST: &str = "UnknownRequest";

#[derive(Deserialize)]
struct Stated {
    protocol: u32,
}

/// Adds this release's version to a request.
pub fn stating_version(mut request: Value) -> Value {
    request["protocol"] = VERSION.into();
    request
}

/// Reads a request. One of another version is served if it can be read.
pub fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Status> {
    serde_json::from_slice(body).map_err(|error| match serde_json::from_slice(body) {
        Ok(Stated { protocol }) if protocol > VERSION => {
            let message = format!(
                "the server speaks version {VERSION} of the protocol for joins, and does not know this request of \
                 version {protocol}. Upgrade it first"
            );
            Status { reason: UNKNOWN_REQUEST.into(), ..Status::bad_request(message) }
        }
        _ => Status::bad_request(format!("invalid request: {error}")),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::members::Joining;

    #[test]
    fn a_join_is_read_whichever_version_it_states() {
        let unversioned = json!({"name": "b", "url": "https://192.0.2.2:2380", "settings": {}});
        let mut later = unversioned.clone();
        later["protocol"] = (VERSION + 1).into();

        for request in [stating_version(unversioned.clone()), unversioned, later] {
            assert_eq!(read::<Joining>(request.to_string().as_bytes()).unwrap().name, "b");
        }
    }

    #[test]
    fn a_server_that_is_too_old_for_a_request_states_its_version() {
        let refusal = read::<Joining>(br#"{"protocol": 99, "future": {}}"#).unwrap_err();
        assert!(refusal.message.contains(&format!("speaks version {VERSION}")));
        assert_eq!((refusal.code, &*refusal.reason), (400, UNKNOWN_REQUEST));
    }
}
