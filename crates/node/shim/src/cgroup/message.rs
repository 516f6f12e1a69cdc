//! Encodes containerd's `Metrics` messages. Most of their fields are counters in the order of a cgroup file's keys,
//! so lists of keys take the place of generated types.

use std::io;
use std::path::Path;

use prost::encoding::{bytes, double, uint64};

use super::files::{self, assigned, keyed, parse};

#[derive(Default)]
pub struct Message(Vec<u8>);

impl Message {
    /// Adds consecutive fields, beginning with field number `first`.
    pub fn numbers(mut self, first: u32, values: &[u64]) -> Message {
        for (field, value) in (first..).zip(values).filter(|(_, value)| **value != 0) {
            uint64::encode(field, value, &mut self.0);
        }
        self
    }

    /// Adds consecutive fields from the lines of `text` that have the blank-separated `keys`.
    pub fn keys(self, first: u32, text: &str, keys: &str) -> Message {
        let values: Vec<u64> = keys.split_whitespace().map(|key| keyed(text, key).unwrap_or(0)).collect();
        self.numbers(first, &values)
    }

    /// Adds consecutive fields from the files `PREFIX.NAME`, for each of the blank-separated `names`.
    pub fn files(self, first: u32, directory: &Path, prefix: &str, names: &str) -> io::Result<Message> {
        let values =
            names.split_whitespace().map(|name| files::number(directory, &format!("{prefix}.{name}")));
        Ok(self.numbers(first, &values.collect::<io::Result<Vec<u64>>>()?))
    }

    pub fn packed(mut self, field: u32, values: &[u64]) -> Message {
        uint64::encode_packed(field, values, &mut self.0);
        self
    }

    pub fn double(mut self, field: u32, value: f64) -> Message {
        double::encode(field, &value, &mut self.0);
        self
    }

    pub fn text(self, field: u32, value: &str) -> Message {
        self.message(field, Message(value.into()))
    }

    pub fn message(mut self, field: u32, value: Message) -> Message {
        bytes::encode(field, &value.0, &mut self.0);
        self
    }

    /// Adds a repeated or optional field.
    pub fn messages(self, field: u32, values: impl IntoIterator<Item = Message>) -> Message {
        values.into_iter().fold(self, |outer, value| outer.message(field, value))
    }

    pub fn into_bytes(self) -> Vec<u8> {
        self.0
    }
}

/// The `RdmaStat` message, which is the same for both cgroup versions.
pub fn rdma(directory: &Path) -> io::Result<Message> {
    let entry = |line: &str| {
        let (device, _) = line.split_once(' ')?;
        let counts = ["hca_handle", "hca_object"].map(|key| parse(assigned(line, key)).min(u32::MAX.into()));
        Some(Message::default().text(1, device).numbers(2, &counts))
    };
    Ok(Message::default()
        .messages(1, files::text(directory, "rdma.current")?.lines().filter_map(entry))
        .messages(2, files::text(directory, "rdma.max")?.lines().filter_map(entry)))
}
