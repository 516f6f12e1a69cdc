//! A document as JSON text: aliases and merges resolved, keys converted to strings and ordered, the last of repeated keys kept.

use std::borrow::Cow;
use std::cmp::Reverse;

use super::document::{Document, Id, Kind, Node, Problem};
use super::scalar::{self, Scalar};
use crate::codec::numbers;
use crate::limits::BYTES_MAX;
use crate::status::quote;

const MERGE: &str = "tag:yaml.org,2002:merge";
/// The maximum number of duplicate keys reported.
const MAX_REPEATED: usize = 100;
/// Aliases can nest a document deeper than it is written. JSON readers have a much lower limit.
const MAX_DEPTH: usize = 256;

/// A duplicate key: the 1-based line of its value, and the key as Go prints it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Repeated {
    pub line: usize,
    pub key: String,
}

struct Writer<'d> {
    nodes: &'d [Node],
    out: Vec<u8>,
    repeated: Vec<(Id, Reverse<Id>, Repeated)>,
    /// Nodes written, and how many of them through aliases.
    written: u64,
    aliased: u64,
    /// How much more may be written: aliases may add as much to a document as a request may hold.
    room: usize,
    /// The aliases that are being followed.
    followed: Vec<Id>,
    depth: usize,
}

struct Member<'d> {
    key: Cow<'d, str>,
    /// `1` and `"1"` are two keys to YAML.
    typed: Scalar<'d>,
    value: Id,
}

impl Document {
    pub fn to_json(&self) -> Result<(Vec<u8>, Vec<Repeated>), Problem> {
        let Some(root) = self.root else { return Ok((b"null".to_vec(), Vec::new())) };
        let mut writer = Writer {
            nodes: &self.nodes,
            out: Vec::with_capacity(self.nodes.len() * 12),
            repeated: Vec::new(),
            written: 0,
            aliased: 0,
            room: self.nodes.iter().map(weight).sum::<usize>() + BYTES_MAX,
            followed: Vec::new(),
            depth: 0,
        };
        writer.value(root)?;
        let mut repeated = writer.repeated;
        repeated.sort_by_key(|(last, first, _)| (*last, *first));
        Ok((writer.out, repeated.into_iter().map(|(_, _, repeated)| repeated).collect()))
    }
}

/// Roughly the bytes of a node without its children.
fn weight(node: &Node) -> usize {
    match &node.kind {
        Kind::Scalar { text, .. } => text.len() + 1,
        _ => 1,
    }
}

/// The share of a document that may come from aliases shrinks as it grows.
fn aliases_max(written: u64) -> f64 {
    const LOW: f64 = 400_000.0;
    const HIGH: f64 = 4_000_000.0;
    let written = (written as f64).clamp(LOW, HIGH);
    0.99 - 0.89 * (written - LOW) / (HIGH - LOW)
}

impl<'d> Writer<'d> {
    fn node(&self, id: Id) -> &'d Node {
        &self.nodes[id as usize]
    }

    fn wrong(&self, id: Id, message: impl Into<String>) -> Problem {
        Problem::new(self.node(id).line as usize + 1, message)
    }

    fn count(&mut self, id: Id) -> Result<(), Problem> {
        self.written += 1;
        self.aliased += u64::from(!self.followed.is_empty());
        let many = self.aliased > 100 && self.written > 1000;
        if many && self.aliased as f64 / self.written as f64 > aliases_max(self.written) {
            return Err(self.excessive(id));
        }
        self.spend(id)
    }

    /// Counting nodes alone would miss aliases of long texts, and the values that merges bring in.
    fn spend(&mut self, id: Id) -> Result<(), Problem> {
        self.room = self.room.checked_sub(weight(self.node(id))).ok_or_else(|| self.excessive(id))?;
        Ok(())
    }

    fn excessive(&self, id: Id) -> Problem {
        self.wrong(id, "document contains excessive aliasing")
    }

    /// Calls `act` on the target of an alias.
    fn follow<T>(
        &mut self,
        alias: Id,
        name: &str,
        of: Id,
        act: impl FnOnce(&mut Self, Id) -> Result<T, Problem>,
    ) -> Result<T, Problem> {
        if self.followed.len() == MAX_DEPTH {
            return Err(self.too_deep(alias));
        }
        if self.followed.contains(&alias) {
            return Err(self.wrong(alias, format!("anchor '{name}' value contains itself")));
        }
        self.followed.push(alias);
        let done = act(self, of);
        self.followed.pop();
        done
    }

    fn too_deep(&self, id: Id) -> Problem {
        Problem { of_parser: false, ..self.wrong(id, "exceeded max depth") }
    }

    fn value(&mut self, id: Id) -> Result<(), Problem> {
        if self.depth == MAX_DEPTH {
            return Err(self.too_deep(id));
        }
        self.depth += 1;
        let written = self.value_within(id);
        self.depth -= 1;
        written
    }

    fn value_within(&mut self, id: Id) -> Result<(), Problem> {
        self.count(id)?;
        match &self.node(id).kind {
            Kind::Alias { name, of } => self.follow(id, name, *of, Self::value),
            Kind::Scalar { .. } => {
                let scalar = self.scalar(id)?;
                self.write(id, &scalar)
            }
            Kind::List(items) => {
                self.out.push(b'[');
                for (i, item) in items.iter().enumerate() {
                    if i > 0 {
                        self.out.push(b',');
                    }
                    self.value(*item)?;
                }
                self.out.push(b']');
                Ok(())
            }
            Kind::Map(children) => self.map(children),
        }
    }

    fn scalar(&self, id: Id) -> Result<Scalar<'d>, Problem> {
        let Kind::Scalar { text, tag, plain } = &self.node(id).kind else { return Ok(Scalar::Null) };
        match tag {
            None if *plain => Ok(scalar::plain(text)),
            None => Ok(Scalar::Text(Cow::Borrowed(text))),
            Some(tag) if tag == scalar::BINARY => self.binary(id, text),
            Some(tag) => scalar::tagged(text, tag).map_err(|why| self.wrong(id, why.to_string())),
        }
    }

    fn binary(&self, id: Id, text: &str) -> Result<Scalar<'d>, Problem> {
        use base64::Engine as _;
        let text: String = text.chars().filter(|c| !matches!(c, '\r' | '\n')).collect();
        let bytes = base64::engine::general_purpose::STANDARD.decode(text);
        let bytes = bytes.map_err(|_| self.wrong(id, "!!binary value contains invalid base64 data"))?;
        let text = String::from_utf8(bytes);
        text.map(|t| Scalar::Text(Cow::Owned(t))).map_err(|_| self.wrong(id, "!!binary value is not UTF-8"))
    }

    fn write(&mut self, id: Id, scalar: &Scalar<'_>) -> Result<(), Problem> {
        // Writing to memory does not fail.
        match scalar {
            Scalar::Null => self.out.extend_from_slice(b"null"),
            Scalar::Bool(true) => self.out.extend_from_slice(b"true"),
            Scalar::Bool(false) => self.out.extend_from_slice(b"false"),
            Scalar::Int(n) => self.out.extend_from_slice(itoa::Buffer::new().format(*n).as_bytes()),
            Scalar::Uint(n) => self.out.extend_from_slice(itoa::Buffer::new().format(*n).as_bytes()),
            Scalar::Float(n) if n.is_finite() => {
                let _ = numbers::write_double(&mut self.out, *n);
            }
            Scalar::Float(n) => {
                let name = if n.is_nan() {
                    "NaN"
                } else if *n > 0.0 {
                    "+Inf"
                } else {
                    "-Inf"
                };
                let problem = self.wrong(id, format!("json: unsupported value: {name}"));
                return Err(Problem { of_parser: false, ..problem });
            }
            Scalar::Text(text) => {
                let _ = serde_json::to_writer(&mut self.out, text);
            }
        }
        Ok(())
    }

    fn map(&mut self, children: &'d [Id]) -> Result<(), Problem> {
        let mut members = Vec::with_capacity(children.len() / 2);
        self.members(children, &mut members)?;
        members.sort_by(|a, b| a.key.cmp(&b.key));
        self.out.push(b'{');
        let mut rest = members.as_slice();
        while let Some(first) = rest.first() {
            let same = rest.iter().take_while(|m| m.key == first.key).count();
            let (these, after) = rest.split_at(same);
            rest = after;
            let mut before = vec![&first.typed];
            for (i, again) in these.iter().enumerate().skip(1) {
                // Discarded values may contain duplicate keys too.
                let length = self.out.len();
                self.value(these[i - 1].value)?;
                self.out.truncate(length);
                if !before.contains(&&again.typed) {
                    // There are few ways to write the same text.
                    before.truncate(8);
                    before.push(&again.typed);
                } else if self.repeated.len() < MAX_REPEATED {
                    let node = self.node(again.value);
                    let repeated = Repeated { line: node.line as usize + 1, key: printed_key(&again.typed) };
                    self.repeated.push((node.last, Reverse(again.value), repeated));
                }
            }
            let _ = serde_json::to_writer(&mut self.out, &first.key);
            self.out.push(b':');
            self.value(these[same - 1].value)?;
            if !rest.is_empty() {
                self.out.push(b',');
            }
        }
        self.out.push(b'}');
        Ok(())
    }

    /// The members of a map in the order in which they are set.
    fn members(&mut self, children: &'d [Id], into: &mut Vec<Member<'d>>) -> Result<(), Problem> {
        for &[key, value] in children.as_chunks().0 {
            if self.is_merge(key) {
                self.merge(value, true, into)?;
                continue;
            }
            self.count(key)?;
            let typed = self.key(key, value)?;
            let text = key_text(&typed);
            into.push(Member { key: text, typed, value });
        }
        Ok(())
    }

    fn is_merge(&self, key: Id) -> bool {
        matches!(&self.node(key).kind, Kind::Scalar { text, tag, plain }
            if text == "<<" && (*plain || tag.as_deref() == Some(MERGE)))
    }

    fn merge(&mut self, from: Id, lists: bool, into: &mut Vec<Member<'d>>) -> Result<(), Problem> {
        self.count(from)?;
        match &self.node(from).kind {
            Kind::Map(children) => self.members(children, into),
            Kind::Alias { name, of } if matches!(self.node(*of).kind, Kind::Map(_)) => {
                self.follow(from, name, *of, |writer, of| writer.merge(of, false, into))
            }
            // Earlier ones win.
            Kind::List(items) if lists => {
                items.iter().rev().try_for_each(|item| self.merge(*item, false, into))
            }
            _ => Err(self.wrong(from, "map merge requires map or sequence of maps as the value")),
        }
    }

    fn key(&mut self, key: Id, value: Id) -> Result<Scalar<'d>, Problem> {
        match &self.node(key).kind {
            Kind::Alias { name, of } => self.follow(key, name, *of, |writer, of| {
                writer.spend(of)?;
                writer.key(of, value)
            }),
            Kind::Scalar { .. } => {
                let found = self.scalar(key)?;
                let (kind, shown) = match &found {
                    Scalar::Null => ("%!s(<nil>)", "<nil>".to_owned()),
                    Scalar::Uint(n) => ("uint64", format!("{n:#x}")),
                    _ => return Ok(found),
                };
                let value = self.shown(value);
                let why = format!("unsupported map key of type: {kind}, key: {shown}, value: {value}");
                Err(Problem { of_parser: false, ..self.wrong(key, why) })
            }
            Kind::List(_) | Kind::Map(_) => {
                Err(self.wrong(key, format!("invalid map key: {}", self.shown(key))))
            }
        }
    }

    /// A value in Go's notation, as messages have it; cut short where it is long.
    fn shown(&self, id: Id) -> String {
        let mut out = String::new();
        self.show(id, &mut out);
        out
    }

    fn show(&self, id: Id, out: &mut String) {
        const LENGTH_MAX: usize = 1000;
        if out.len() > LENGTH_MAX {
            return;
        }
        let inner = |id: Id, out: &mut String| match &self.node(id).kind {
            Kind::Scalar { .. } if matches!(self.scalar(id), Ok(Scalar::Null)) => {
                out.push_str("interface {}(nil)");
            }
            _ => self.show(id, out),
        };
        match &self.node(id).kind {
            // An alias is shown by name only.
            Kind::Alias { name, .. } => out.push_str(&format!("*{name}")),
            Kind::Scalar { .. } => {
                out.push_str(&self.scalar(id).map_or_else(|problem| problem.message, |s| printed_key(&s)));
            }
            Kind::List(items) => {
                out.push_str("[]interface {}{");
                for (i, item) in items.iter().enumerate() {
                    out.push_str(if i > 0 { ", " } else { "" });
                    inner(*item, out);
                }
                out.push('}');
            }
            Kind::Map(children) => {
                out.push_str("map[interface {}]interface {}{");
                for (i, &[key, value]) in children.as_chunks().0.iter().enumerate() {
                    out.push_str(if i > 0 { ", " } else { "" });
                    inner(key, out);
                    out.push(':');
                    inner(value, out);
                }
                out.push('}');
            }
        }
    }
}

fn key_text<'d>(key: &Scalar<'d>) -> Cow<'d, str> {
    match key {
        Scalar::Text(text) => text.clone(),
        Scalar::Float(n) if n.is_nan() => Cow::Borrowed(".nan"),
        Scalar::Float(n) if n.is_infinite() => Cow::Borrowed(if *n > 0.0 { ".inf" } else { "-.inf" }),
        // Upstream prints keys with single precision.
        Scalar::Float(n) => Cow::Owned(scalar::as_g(&format!("{:e}", *n as f32))),
        other => Cow::Owned(printed_key(other)),
    }
}

fn printed_key(key: &Scalar<'_>) -> String {
    match key {
        Scalar::Null => "<nil>".to_owned(),
        Scalar::Bool(value) => value.to_string(),
        Scalar::Int(n) => n.to_string(),
        Scalar::Uint(n) => format!("{n:#x}"),
        Scalar::Float(n) => scalar::as_g(&format!("{n:e}")),
        Scalar::Text(text) => quote(text),
    }
}
