//! Writes YAML like upstream: strings that a reader could mistake for another type are quoted.

use std::cmp::Ordering;

use libyaml_safer::{Emitter, Encoding, Event, MappingStyle, ScalarStyle, SequenceStyle};
use serde_json::Value;

use super::scalar::{self, Scalar};

pub fn write(value: &Value) -> String {
    let mut out = Vec::new();
    let mut emitter = Emitter::new();
    emitter.set_output_string(&mut out);
    emitter.set_unicode(true);
    // Cannot fail: the output is in memory, and the events are in order.
    let _ = document(&mut emitter, value);
    drop(emitter);
    let mut text = String::from_utf8(out).unwrap_or_default();
    // After a string that ends in empty lines, the library emits a document end marker; upstream does not.
    if text.ends_with("\n...\n") {
        text.truncate(text.len() - 4);
    }
    text
}

fn document(emitter: &mut Emitter<'_>, value: &Value) -> libyaml_safer::Result<()> {
    emitter.emit(Event::stream_start(Encoding::Utf8))?;
    emitter.emit(Event::document_start(None, &[], true))?;
    node(emitter, value)?;
    emitter.emit(Event::document_end(true))?;
    emitter.emit(Event::stream_end())?;
    emitter.flush()
}

fn node(emitter: &mut Emitter<'_>, value: &Value) -> libyaml_safer::Result<()> {
    let plain = |text: &str| Event::scalar(None, None, text, true, true, ScalarStyle::Plain);
    match value {
        Value::Null => emitter.emit(plain("null")),
        Value::Bool(value) => emitter.emit(plain(if *value { "true" } else { "false" })),
        Value::Number(number) => match number.as_f64().filter(|_| number.is_f64()) {
            Some(double) => emitter.emit(plain(&scalar::as_g(&format!("{double:e}")))),
            None => emitter.emit(plain(&number.to_string())),
        },
        Value::String(value) => text(emitter, value),
        Value::Array(items) => {
            emitter.emit(Event::sequence_start(None, None, true, SequenceStyle::Block))?;
            items.iter().try_for_each(|item| node(emitter, item))?;
            emitter.emit(Event::sequence_end())
        }
        Value::Object(members) => {
            emitter.emit(Event::mapping_start(None, None, true, MappingStyle::Block))?;
            let mut members: Vec<(&String, &Value)> = members.iter().collect();
            members.sort_by(|a, b| order(a.0, b.0));
            for (name, value) in members {
                text(emitter, name)?;
                node(emitter, value)?;
            }
            emitter.emit(Event::mapping_end())
        }
    }
}

fn text(emitter: &mut Emitter<'_>, text: &str) -> libyaml_safer::Result<()> {
    // `<<` is the merge key; the special characters would count as line breaks.
    let means_itself = matches!(scalar::plain(text), Scalar::Text(_))
        && !scalar::is_time(text)
        && !scalar::is_base_60(text)
        && text != "<<"
        && !text.contains(['\u{85}', '\u{2028}', '\u{2029}']);
    let style = match text {
        _ if text.contains('\n') => ScalarStyle::Literal,
        _ if means_itself => ScalarStyle::Plain,
        _ => ScalarStyle::DoubleQuoted,
    };
    emitter.emit(Event::scalar(None, None, text, true, true, style))
}

/// Natural sort order: symbols, then numbers by value, then letters.
fn order(a: &str, b: &str) -> Ordering {
    let (mut a, mut b) = (a.chars().peekable(), b.chars().peekable());
    let next = |chars: &mut std::iter::Peekable<std::str::Chars<'_>>| {
        let first = chars.next()?;
        let (mut value, mut digits) = (0u64, 0usize);
        let mut digit = first.to_digit(10);
        while let Some(d) = digit {
            value = value.saturating_mul(10).saturating_add(u64::from(d));
            digits += 1;
            digit = chars.peek().and_then(|c| c.to_digit(10));
            if digit.is_some() {
                chars.next();
            }
        }
        Some((first.is_alphabetic(), value, digits, first))
    };
    loop {
        match (next(&mut a), next(&mut b)) {
            (None, None) => return Ordering::Equal,
            (a, b) if a == b => {}
            (a, b) => return a.cmp(&b),
        }
    }
}
