//! Sends a list in chunks, each of which is made when the client has taken the one before.

use std::sync::Arc;

use apimachinery::codec::protobuf;
use apimachinery::object::Encoded;
use apimachinery::status::Status;
use bytes::Bytes;
use futures::stream;
use http::{HeaderValue, Response, header};
use serde_json::Value;

use crate::http::Body;
use crate::http::body::BoxError;
use crate::http::negotiation::Encoding;
use crate::http::unread::Retained;

/// Bytes a chunk grows to.
pub const CHUNK_BYTES: usize = 64 << 10;
/// Items between which others get their turn: about a millisecond.
const TURN: usize = 128;

/// What a call has left of a list.
#[derive(PartialEq)]
enum Rest {
    More,
    Nothing,
}

/// Converts each item, and lets other tasks run meanwhile.
pub async fn in_turns<T, U>(
    items: Vec<T>,
    mut convert: impl FnMut(T) -> Result<U, Status>,
) -> Result<Vec<U>, Status> {
    let mut converted = Vec::with_capacity(items.len());
    for item in items {
        converted.push(convert(item)?);
        if converted.len().is_multiple_of(TURN) {
            tokio::task::yield_now().await;
        }
    }
    Ok(converted)
}

/// The memory that a list keeps in use. An object that the cache has too takes none of its own.
pub fn retained(objects: &[Arc<Encoded>]) -> usize {
    let own = objects.iter().filter(|object| Arc::strong_count(object) == 1);
    size_of_val(objects) + own.map(|object| object.body.len()).sum::<usize>()
}

/// The answer with `head`, which ends with the bracket that opens the list, and what `write` makes of each item.
pub fn json_list<T: Send + 'static>(
    head: Vec<u8>,
    items: Vec<T>,
    retained: usize,
    write: impl Fn(&T, &mut Vec<u8>) -> Result<(), Status> + Send + 'static,
) -> Result<Response<Body>, Status> {
    let mut items = items.into_iter().enumerate();
    let body = in_chunks(head, move |out| {
        let Some((position, item)) = items.next() else {
            out.extend_from_slice(b"]}\n");
            return Ok(Rest::Nothing);
        };

        out.extend((position > 0).then_some(b','));
        write(&item, out).map(|()| Rest::More)
    });
    Ok(response(body?, Encoding::Json, retained))
}

/// The answer with a list of protobuf messages, whose own metadata is `metadata`.
pub fn protobuf_list(
    api_version: &str,
    kind: &str,
    metadata: &Value,
    messages: Vec<Bytes>,
) -> Result<Response<Body>, Status> {
    let head = protobuf::list_head(api_version, kind, metadata, messages.iter().map(Bytes::len));
    let own = messages.iter().filter(|message| message.is_unique());
    let retained = size_of_val(&messages[..]) + own.map(Bytes::len).sum::<usize>();

    let mut messages = messages.into_iter();
    let body = in_chunks(head, move |out| {
        let Some(message) = messages.next() else {
            protobuf::put_list_end(out);
            return Ok(Rest::Nothing);
        };

        protobuf::put_list_item(out, &message);
        Ok(Rest::More)
    });
    Ok(response(body?, Encoding::Protobuf, retained))
}

fn response(body: Body, encoding: Encoding, retained: usize) -> Response<Body> {
    let mut response = Response::new(body);
    response.extensions_mut().insert(Retained(retained));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(encoding.content_type()));
    response
}

/// `head` and all that `append` adds. A list that fits into one chunk is not streamed.
fn in_chunks(
    head: Vec<u8>,
    mut append: impl FnMut(&mut Vec<u8>) -> Result<Rest, Status> + Send + 'static,
) -> Result<Body, Status> {
    let mut fill = move |out: &mut Vec<u8>| {
        while out.len() < CHUNK_BYTES {
            if append(out)? == Rest::Nothing {
                return Ok(Rest::Nothing);
            }
        }
        Ok::<_, Status>(Rest::More)
    };

    let mut first = head;
    let mut rest = fill(&mut first)?;
    if rest == Rest::Nothing {
        return Ok(Body::full(first));
    }

    let later = std::iter::from_fn(move || {
        if rest == Rest::Nothing {
            return None;
        }
        let mut out = Vec::with_capacity(CHUNK_BYTES + (8 << 10));
        rest = Rest::Nothing;
        Some(fill(&mut out).map(|left| rest = left).map(|()| Bytes::from(out)).map_err(BoxError::from))
    });
    Ok(Body::stream(stream::iter(std::iter::once(Ok(Bytes::from(first))).chain(later))))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn numbers(count: usize, failing: usize) -> Result<Response<Body>, Status> {
        json_list(br#"{"items":["#.to_vec(), (0..count).collect(), 0, move |number, out| {
            out.extend_from_slice(format!("{number:>100}").as_bytes());
            if *number == failing { Err(Status::internal("unreadable")) } else { Ok(()) }
        })
    }

    #[tokio::test]
    async fn streams_lists_of_any_length() {
        for count in [0, 1, 2, 648, 649, 3000] {
            let bytes = numbers(count, usize::MAX).unwrap().into_body().collect(usize::MAX).await.unwrap();
            let list: Value = serde_json::from_slice(&bytes).unwrap();
            assert_eq!(list["items"], Value::from_iter(0..count));
        }
    }

    #[tokio::test]
    async fn an_item_that_cannot_be_written_fails_the_list() {
        assert!(numbers(3000, 1).is_err());
        assert!(numbers(3000, 2000).unwrap().into_body().collect(usize::MAX).await.is_err());
    }
}
