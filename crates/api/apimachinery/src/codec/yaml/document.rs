//! Parses the first document of a YAML stream into a tree with line numbers.

use std::collections::HashMap;
use std::io::{BufRead, Chain, Read};

use libyaml_safer::{Encoding, Error, ErrorKind, Event, EventData, Parser};

/// Deeper nesting is rejected early, to bound parsing time.
const MAX_DEPTH: usize = 128;

/// Ends a last line that has no line break, because the parser panics if that line belongs to a block scalar. YAML
/// keeps this break as it is, so it can be told from the text's own newlines and removed from the scalar again.
const ADDED_BREAK: &str = "\u{2028}";

/// Invalid YAML, or YAML that cannot be converted to JSON.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    /// The 1-based line.
    pub line: usize,
    pub message: String,
    /// The line that upstream's library reports, which may differ or be absent.
    pub(super) printed_line: usize,
    /// Upstream uses two YAML libraries; only messages of the first begin with `yaml:`.
    pub(super) of_parser: bool,
}

impl Problem {
    pub(super) fn new(line: usize, message: impl Into<String>) -> Problem {
        Problem { line, message: message.into(), printed_line: 0, of_parser: true }
    }

    /// Upstream's error message.
    pub(super) fn printed(&self) -> String {
        let prefix = if self.of_parser { "yaml: " } else { "" };
        match self.printed_line {
            0 => format!("{prefix}{}", self.message),
            line => format!("{prefix}line {line}: {}", self.message),
        }
    }
}

pub(super) type Id = u32;

pub(super) struct Node {
    /// Zero-based.
    pub line: u32,
    /// The last descendant; for a scalar, the node itself.
    pub last: Id,
    pub kind: Kind,
}

pub(super) enum Kind {
    Scalar {
        text: String,
        tag: Option<String>,
        /// Unquoted, so its type is inferred from its text.
        plain: bool,
    },
    List(Vec<Id>),
    /// Alternating keys and values.
    Map(Vec<Id>),
    Alias {
        name: String,
        of: Id,
    },
}

pub struct Document {
    pub(super) nodes: Vec<Node>,
    pub(super) root: Option<Id>,
    /// The 1-based line of the next non-empty document.
    pub next: Option<usize>,
}

/// Feeds the text in chunks, because the parser buffers four bytes per character.
struct Pieces<'a>(&'a str);

impl BufRead for Pieces<'_> {
    fn fill_buf(&mut self) -> std::io::Result<&[u8]> {
        const PIECE: usize = 4096;
        let end = (0..=PIECE.min(self.0.len())).rev().find(|end| self.0.is_char_boundary(*end));
        Ok(&self.0.as_bytes()[..end.unwrap_or_default()])
    }

    fn consume(&mut self, amount: usize) {
        self.0 = self.0.get(amount..).unwrap_or_default();
    }
}

impl Read for Pieces<'_> {
    fn read(&mut self, into: &mut [u8]) -> std::io::Result<usize> {
        let length = self.fill_buf()?.read(into)?;
        self.consume(length);
        Ok(length)
    }
}

struct Stream<'a> {
    text: &'a str,
    parser: Parser<Chain<Pieces<'a>, Pieces<'a>>>,
}

impl<'a> Stream<'a> {
    fn new(text: &'a str) -> Stream<'a> {
        let ending = if text.ends_with(['\n', '\r']) { "" } else { ADDED_BREAK };

        let mut parser = Parser::new();
        parser.set_encoding(Encoding::Utf8);
        parser.set_input(Pieces(text).chain(Pieces(ending)));
        Stream { text, parser }
    }

    fn next(&mut self) -> Result<Event, Problem> {
        let mut event = self.parser.parse().map_err(|error| explain(self.text, &error))?;

        if event.end_mark.index > self.text.len() as u64
            && let EventData::Scalar { value, .. } = &mut event.data
            && value.ends_with(ADDED_BREAK)
        {
            value.pop();
        }
        Ok(event)
    }
}

fn explain(text: &str, error: &Error) -> Problem {
    let line_of = |mark: Option<libyaml_safer::Mark>| mark.map_or(0, |m| m.line as usize);
    if error.kind() == ErrorKind::Reader {
        let is_wrong = |c: char| matches!(c, '\0'..='\x08' | '\x0b' | '\x0c' | '\x0e'..='\x1f' | '\x7f'..='\u{84}' | '\u{86}'..='\u{9f}' | '\u{fffe}' | '\u{ffff}');
        let at = text.find(is_wrong).unwrap_or(text.len());
        let line = 1 + text[..at].matches('\n').count();
        return Problem { printed_line: line, ..Problem::new(line, error.problem()) };
    }

    // An open quotation swallows the added break, which is no line of the text.
    let is_past_the_text = error.problem() == "found unexpected end of stream"
        && error.problem_mark().is_some_and(|mark| mark.index > text.len() as u64);
    let mark = line_of(error.problem_mark()) - usize::from(is_past_the_text);
    let context = line_of(error.context_mark());
    let printed_line = match mark {
        0 => context,
        _ => mark + usize::from(error.kind() == ErrorKind::Scanner),
    };
    // The end of the text counts as a line of its own.
    let line = (mark + 1).min(text.lines().count().max(1));
    Problem { printed_line, ..Problem::new(line, error.problem()) }
}

impl Document {
    /// Parses the first document or, with `skip_empty`, the first non-empty one.
    pub fn parse(text: &str, skip_empty: bool) -> Result<Document, Problem> {
        let mut stream = Stream::new(text);
        loop {
            let mut document = compose(&mut stream)?;
            let Some(root) = document.root else { return Ok(document) };
            if skip_empty && is_empty(&document.nodes[root as usize]) {
                continue;
            }
            if skip_empty {
                document.next = next_line(&mut stream);
            }
            return Ok(document);
        }
    }
}

fn is_empty(node: &Node) -> bool {
    matches!(&node.kind, Kind::Scalar { text, tag: None, plain: true } if text.is_empty())
}

/// The line on which the next non-empty document begins.
fn next_line(stream: &mut Stream<'_>) -> Option<usize> {
    loop {
        let event = stream.next().ok()?;
        match event.data {
            EventData::StreamEnd => return None,
            EventData::Scalar { value, plain_implicit: true, .. } if value.is_empty() => {}
            EventData::DocumentStart { .. } | EventData::DocumentEnd { .. } => {}
            _ => return Some(event.start_mark.line as usize + 1),
        }
    }
}

/// A list or map that is not yet closed.
struct Open {
    id: Id,
    children: Vec<Id>,
    is_map: bool,
}

fn compose(stream: &mut Stream<'_>) -> Result<Document, Problem> {
    let mut nodes: Vec<Node> = Vec::new();
    let mut anchors: HashMap<String, Id> = HashMap::new();
    let mut open: Vec<Open> = Vec::new();
    loop {
        let event = stream.next()?;
        let line = event.start_mark.line as u32;
        let id = nodes.len() as Id;
        let (anchor, kind) = match event.data {
            EventData::StreamStart { .. }
            | EventData::DocumentStart { .. }
            | EventData::DocumentEnd { .. } => continue,
            EventData::StreamEnd => return Ok(Document { nodes, root: None, next: None }),
            EventData::Alias { anchor: name } => match anchors.get(&name) {
                Some(of) => (None, Kind::Alias { name, of: *of }),
                None => {
                    return Err(Problem::new(
                        line as usize + 1,
                        format!("unknown anchor '{name}' referenced"),
                    ));
                }
            },
            EventData::Scalar { anchor, tag, value, plain_implicit, .. } => {
                (anchor, Kind::Scalar { text: value, tag, plain: plain_implicit })
            }
            EventData::SequenceStart { anchor, .. } => {
                open.push(Open { id, children: Vec::new(), is_map: false });
                (anchor, Kind::List(Vec::new()))
            }
            EventData::MappingStart { anchor, .. } => {
                open.push(Open { id, children: Vec::new(), is_map: true });
                (anchor, Kind::Map(Vec::new()))
            }
            EventData::SequenceEnd | EventData::MappingEnd => {
                let Some(done) = open.pop() else { continue };
                let node = &mut nodes[done.id as usize];
                node.last = id.saturating_sub(1);
                node.kind = if done.is_map { Kind::Map(done.children) } else { Kind::List(done.children) };
                match open.last_mut() {
                    Some(parent) => parent.children.push(done.id),
                    None => break,
                }
                continue;
            }
        };
        if open.len() > MAX_DEPTH {
            return Err(Problem {
                of_parser: false,
                ..Problem::new(line as usize + 1, "exceeded max depth")
            });
        }
        if let Some(name) = anchor {
            anchors.insert(name, id);
        }
        let is_leaf = matches!(kind, Kind::Scalar { .. } | Kind::Alias { .. });
        nodes.push(Node { line, last: id, kind });
        if is_leaf {
            match open.last_mut() {
                Some(parent) => parent.children.push(id),
                None => break,
            }
        }
    }
    // Trailing content on a document's last line is checked at the document's end.
    stream.next()?;
    Ok(Document { nodes, root: Some(0), next: None })
}

/// How far a path of member names (`Ok`) and indexes (`Err`) leads into a document.
struct Reached {
    /// The last value on the way, which is no alias.
    node: Id,
    /// Zero-based. For a member, it is the line of the key.
    line: u32,
    is_whole_path: bool,
}

impl Document {
    /// The line, from 1, of the value that a path of member names (`Ok`) and indexes (`Err`) leads to, or of the last
    /// value on the way.
    pub fn line_of<'a>(&self, path: impl Iterator<Item = Result<&'a str, usize>>) -> Option<usize> {
        Some(self.follow(path)?.line as usize + 1)
    }

    /// The scalar at a path as it is written, before YAML makes a number of `0123` or a boolean of `no`.
    pub fn text_of<'a>(&self, path: impl Iterator<Item = Result<&'a str, usize>>) -> Option<&str> {
        let reached = self.follow(path).filter(|reached| reached.is_whole_path)?;
        match &self.nodes[reached.node as usize].kind {
            Kind::Scalar { text, .. } => Some(text),
            _ => None,
        }
    }

    fn follow<'a>(&self, path: impl Iterator<Item = Result<&'a str, usize>>) -> Option<Reached> {
        let root = self.root?;
        let mut reached = Reached { node: root, line: self.nodes[root as usize].line, is_whole_path: true };
        for step in path {
            let found = match (&self.nodes[reached.node as usize].kind, step) {
                (Kind::Map(children), Ok(name)) => {
                    let is_it = |key: Id| matches!(&self.nodes[key as usize].kind, Kind::Scalar { text, .. } if text == name);
                    let pair = children.as_chunks().0.iter().rfind(|[key, _]| is_it(*key));
                    pair.map(|&[key, value]| (value, self.nodes[key as usize].line))
                }
                (Kind::List(items), Err(index)) => {
                    items.get(index).map(|item| (*item, self.nodes[*item as usize].line))
                }
                _ => None,
            };
            let Some(found) = found else { return Some(Reached { is_whole_path: false, ..reached }) };

            (reached.node, reached.line) = found;
            if let Kind::Alias { of, .. } = &self.nodes[reached.node as usize].kind {
                reached.node = *of;
            }
        }
        Some(reached)
    }
}
