//! Reads a long list one object at a time, without decoding the objects.
//!
//! A decoded pod takes about 20 kB and 50 µs, which is too much for a cluster with 150,000 pods. So the caller gets a
//! [`Summary`] of each object, and uses it to decide whether to keep or decode the object's JSON.

mod summary;
mod thinning;

use std::time::Duration;

use client::{ApiError, JsonApi};
use http_body_util::BodyExt as _;
use kube::client::Body;
use serde::Deserialize;
use serde::de::{Error as _, IgnoredAny};

pub use self::summary::{Endpoint, Summary, Text};
pub use self::thinning::{SMALL_LIST_MAX, Thinning};

/// How many bytes of a list are received before parsing continues. An object that is cut by the end of such a piece is
/// parsed twice.
const PIECE_BYTES: usize = 256 << 10;
/// How long to wait for more bytes of a list before the request times out. The list as a whole may take any time.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// One object of a streamed API list, as its raw JSON and a few parsed fields. Like every item of a list, it may lack
/// its `apiVersion` and `kind`.
pub struct Item<'a> {
    pub json: &'a [u8],
    pub summary: Summary<'a>,
}

impl Item<'_> {
    /// Returns the object's JSON with each `fieldsV1` in `metadata.managedFields` emptied. These field sets make up
    /// nearly half of most objects.
    pub fn compact_json(&self) -> Vec<u8> {
        let mut compact = Vec::with_capacity(self.json.len());
        let mut copied = 0;
        for fields in self.summary.field_sets() {
            // The summary borrows from the JSON.
            let start = fields.as_ptr().addr() - self.json.as_ptr().addr();
            compact.extend_from_slice(&self.json[copied..start]);
            compact.extend_from_slice(b"{}");
            copied = start + fields.len();
        }
        compact.extend_from_slice(&self.json[copied..]);
        compact
    }
}

/// Streams the list at `path`, calls `visit` for each object, and stops at the first error. The list must be of
/// built-in workloads, pods, nodes, Services, EndpointSlices, volumes, claims, Leases or Events.
///
/// The request is not paginated: the API server streams a whole list from its cache, but reads later pages from its
/// store.
pub async fn each(
    api: &JsonApi,
    path: &str,
    visit: &mut (dyn FnMut(Item<'_>) -> Result<(), ApiError> + Send),
) -> Result<(), ApiError> {
    let mut reader =
        Reader { body: api.stream(path).await?, buffer: Vec::new(), position: 0, has_ended: false };

    reader.expect(b'{').await?;
    while reader.has_more_before(b'}').await? {
        let key: String = reader.parse(|json| first_value(json)).await?;
        reader.expect(b':').await?;
        if key != "items" || reader.peek().await? != b'[' {
            reader.parse(|json| first_value::<IgnoredAny>(json)).await?;
            continue;
        }

        reader.expect(b'[').await?;
        while reader.has_more_before(b']').await? {
            let visiting = reader.parse(|json| {
                let (summary, length) = first_value(json)?;
                Ok((visit(Item { json: &json[..length], summary }), length))
            });
            visiting.await??;
        }
    }
    Ok(())
}

/// Parses the JSON value at the start of `json`. Returns the value and its length in bytes.
fn first_value<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<(T, usize)> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter();
    let value = values.next().unwrap_or_else(|| Err(serde_json::Error::custom("a value is missing")))?;
    Ok((value, values.byte_offset()))
}

fn malformed(message: &str) -> ApiError {
    ApiError::Malformed(serde_json::Error::custom(message))
}

/// Reads a JSON document from a response body, with only a piece of the document in memory.
struct Reader {
    body: Body,
    buffer: Vec<u8>,
    /// Where the unread part of the buffer begins.
    position: usize,
    /// Whether the whole body has been received.
    has_ended: bool,
}

impl Reader {
    /// Drops the consumed bytes from the buffer, and receives another piece of the body.
    async fn receive(&mut self) -> Result<(), ApiError> {
        // In the server's own process, the body is always ready, so other tasks would get no turn without this.
        tokio::task::yield_now().await;
        self.buffer.drain(..self.position);
        self.position = 0;

        let wanted = self.buffer.len() + PIECE_BYTES;
        while !self.has_ended && self.buffer.len() < wanted {
            let frame = tokio::time::timeout(SILENCE_MAX, self.body.frame()).await;
            match frame.map_err(|_| ApiError::TimedOut(SILENCE_MAX))?.transpose()? {
                Some(frame) => self.buffer.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                None => self.has_ended = true,
            }
        }
        Ok(())
    }

    /// Skips white space, and returns the byte after it.
    async fn peek(&mut self) -> Result<u8, ApiError> {
        loop {
            match self.buffer.get(self.position) {
                Some(byte) if byte.is_ascii_whitespace() => self.position += 1,
                Some(byte) => return Ok(*byte),
                None if self.has_ended => return Err(malformed("the list is incomplete")),
                None => self.receive().await?,
            }
        }
    }

    async fn expect(&mut self, byte: u8) -> Result<(), ApiError> {
        if self.peek().await? != byte {
            return Err(malformed("it is no list"));
        }
        self.position += 1;
        Ok(())
    }

    /// Returns whether another element comes before the closing bracket `end`. Consumes the next byte if it is a comma
    /// or that bracket.
    async fn has_more_before(&mut self, end: u8) -> Result<bool, ApiError> {
        let byte = self.peek().await?;
        self.position += usize::from(byte == b',' || byte == end);
        Ok(byte != end)
    }

    /// Parses the next value, and receives more bytes until the buffer has all of it. `parse` gets the unread bytes,
    /// and returns the value and its length in bytes.
    async fn parse<T>(
        &mut self,
        mut parse: impl FnMut(&[u8]) -> serde_json::Result<(T, usize)>,
    ) -> Result<T, ApiError> {
        self.peek().await?;
        loop {
            match parse(&self.buffer[self.position..]) {
                Ok((value, length)) => {
                    self.position += length;
                    return Ok(value);
                }
                Err(error) if self.has_ended || error.is_data() => return Err(ApiError::Malformed(error)),
                // A number that is cut off after its sign counts as wrong syntax, not as an early end.
                Err(_) => {}
            }
            self.receive().await?;
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn names_in(list: String) -> Result<Vec<String>, ApiError> {
        let answer = move |_| {
            let body = Body::from(list.clone().into_bytes());
            std::future::ready(http::Response::builder().body(body))
        };
        let api = JsonApi::new(kube::Client::new(tower::service_fn(answer), "default"));

        let mut names = Vec::new();
        each(&api, "/pods", &mut |item| {
            let object: Value = serde_json::from_slice(&item.compact_json()).unwrap();
            assert_eq!(object["metadata"]["name"], *item.summary.metadata.name);
            assert!(!object.to_string().contains("f:spec"), "{object}");
            names.push(item.summary.metadata.name.to_string());
            Ok(())
        })
        .await?;
        Ok(names)
    }

    #[tokio::test]
    async fn a_list_is_read_whatever_its_layout_and_never_passes_for_a_shorter_one() {
        let fields = json!([{"manager": "m", "fieldsV1": {"f:spec": {}}}, {"fieldsV1": {"f:spec": {}}}]);
        let pod = |name| json!({"metadata": {"name": name, "managedFields": fields, "labels": null}});
        let list = json!({"apiVersion": "v1", "items": [pod("a"), pod("]}\"")], "metadata": {"items": [1]}});

        for text in [list.to_string(), format!("{list:#}")] {
            assert_eq!(names_in(text.clone()).await.unwrap(), ["a", "]}\""]);
            for length in 0..text.len() {
                assert!(names_in(text[..length].to_owned()).await.is_err(), "{length}");
            }
        }
        for empty in ["{}", r#"{"items":null}"#, r#"{"items":[]}"#] {
            assert!(names_in(empty.to_owned()).await.unwrap().is_empty());
        }
    }

    #[tokio::test]
    async fn a_value_may_be_cut_anywhere_between_two_pieces() {
        let json = r#"{"metadata":{"name":"ä\u00e4"},"spec":{"priority":-1.5e3,"replicas":12,"x":true}}"#;
        for cut in 1..json.len() {
            let (start, rest) = json.as_bytes().split_at(cut);
            let body = Body::from(rest.to_vec());
            let mut reader = Reader { body, buffer: start.to_vec(), position: 0, has_ended: false };

            let parsing = reader.parse(|json| {
                first_value::<Summary<'_>>(json).map(|(summary, length)| (summary.spec.replicas, length))
            });
            assert_eq!(parsing.await.unwrap(), 12, "{cut}");
        }
    }
}
