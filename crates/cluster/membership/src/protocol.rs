//! The version of the requests to [`crate::members::PATH`], and the refusal of one that a server does not know.

use apimachinery::status::Status;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Rises with each release that adds a form of request.
const VERSION: u32 = 1;
/// The reason in the refusal of a request of a later version.
const UNKNOWN_REQUEST: &str = "UnknownRequest";
/// How releases that know no versions begin that refusal.
const OLDER_REFUSALS: [&str; 2] = ["invalid request: ", "the request is not understood: "];

#[derive(Deserialize)]
struct Stated {
    protocol: u32,
}

/// Adds this release's version to a request. Older releases ignore it.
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

/// Whether a refusal with this reason and message says that the server is too old for the request.
pub fn is_unknown_request(reason: &str, message: &str) -> bool {
    reason == UNKNOWN_REQUEST || OLDER_REFUSALS.iter().any(|refusal| message.starts_with(refusal))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::members::Joining;

    #[test]
    fn a_join_is_read_whichever_version_it_states() {
        let unversioned = json!({"name": "b", "url": "https://192.0.2.2:2380", "disable": []});
        let mut later = unversioned.clone();
        later["protocol"] = (VERSION + 1).into();

        for request in [stating_version(unversioned.clone()), unversioned, later] {
            assert_eq!(read::<Joining>(request.to_string().as_bytes()).unwrap().name, "b");
        }
    }

    #[test]
    fn a_server_that_is_too_old_for_a_request_is_told_from_one_that_objects() {
        let refusal = read::<Joining>(br#"{"protocol": 99, "future": {}}"#).unwrap_err();
        assert!(refusal.message.contains(&format!("speaks version {VERSION}")));
        assert!(is_unknown_request(&refusal.reason, &refusal.message));

        assert!(is_unknown_request(
            "BadRequest",
            "invalid request: missing field `name` at line 1 column 90"
        ));
        assert!(!is_unknown_request("BadRequest", "--cluster-cidr differs. All servers need the same"));
    }
}
