//! Reads a long list one object at a time, without decoding the objects.
//!
//! A decoded pod takes about 20 kB and 50 µs, which is too much for a cluster with 150,000 of them. So a reader gets
//! the [`Summary`] of each object, and decides by that whether to keep or decode its JSON.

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

/// How much is received before parsing goes on. The object at the end of each such piece is parsed twice.
const PIECE_BYTES: usize = 256 << 10;
/// A list may take any time, as long as more of it arrives this soon.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// One object of a list. Like every item of a list, it may lack its `apiVersion` and `kind`.
pub struct Item<'a> {
    pub json: &'a [u8],
    pub summary: Summary<'a>,
}

impl Item<'_> {
    /// Its JSON with empty field sets in `metadata.managedFields`, which make up nearly half of most objects.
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

/// Calls `visit` for each object of a built-in workload, pod, node, Service, EndpointSlice, volume, claim, Lease or
/// Event list, and stops at its first error.
///
/// It asks for no pages: the API server streams a whole list from its cache, but reads later pages from its store.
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

/// The value at the start of `json`, and its length in bytes.
fn first_value<'a, T: Deserialize<'a>>(json: &'a [u8]) -> serde_json::Result<(T, usize)> {
    let mut values = serde_json::Deserializer::from_slice(json).into_iter();
    let value = values.next().unwrap_or_else(|| Err(serde_json::Error::custom("a value is missing")))?;
    Ok((value, values.byte_offset()))
}

fn malformed(message: &str) -> ApiError {
    ApiError::Malformed(serde_json::Error::custom(message))
}

/// A JSON document of which only a piece is in memory.
struct Reader {
    body: Body,
    buffer: Vec<u8>,
    /// Where the unread part of the buffer begins.
    position: usize,
    has_ended: bool,
}

impl Reader {
    /// Drops what has been read, and receives another piece.
    async fn receive(&mut self) -> Result<(), ApiError> {
        // In the server's own process, the body is always ready.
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

    /// Skips a comma or the bracket `end`. Returns false after that bracket.
    async fn has_more_before(&mut self, end: u8) -> Result<bool, ApiError> {
        let byte = self.peek().await?;
        self.position += usize::from(byte == b',' || byte == end);
        Ok(byte != end)
    }

    /// Calls `parse` on the unread bytes until they hold a whole value. It returns the value and its length.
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
