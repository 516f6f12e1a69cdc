//! The text of a message, and its JSON within the limits of all receivers. Pure.

use serde_json::{Value, json};

use crate::ledger::News;

const LINES_MAX: usize = 9;
/// Discord's limit, in UTF-16 code units at worst. Slack advises at most 4,000 characters.
const TEXT_LENGTH_MAX: usize = 2000;
/// ntfy makes an attachment of a body of this size.
const BODY_BYTES_LIMIT: usize = 4096;
/// The longest name of a node.
const SENDER_LENGTH_MAX: usize = 253;

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Format {
    /// For ntfy and Slack-compatible webhooks.
    Common,
    Discord,
}

pub struct Message {
    title: String,
    lines: Vec<String>,
}

/// Divides the `text` of a message between its lines, so that every receiver gets each part whole from any server.
pub fn divide(subject: &str, text: &str) -> Vec<String> {
    let sender = "x".repeat(SENDER_LENGTH_MAX);
    let is_whole = |lines: &[&str]| {
        let message = Message::new(&sender, subject, &lines.join("\n"));
        let formats = [Format::Common, Format::Discord];
        lines.len() <= LINES_MAX
            && formats.into_iter().all(|format| fits(&message.body_with(message.lines.len(), format)))
    };

    let lines: Vec<&str> = text.lines().collect();
    let mut parts = Vec::new();
    let mut rest = &lines[..];
    while !rest.is_empty() || parts.is_empty() {
        let whole = (1..=rest.len()).take_while(|count| is_whole(&rest[..*count])).last();
        let (part, later) = rest.split_at(whole.unwrap_or(rest.len().min(1)));
        parts.push(part.join("\n"));
        rest = later;
    }
    parts
}

fn fits(body: &Value) -> bool {
    let text = body["text"].as_str().or(body["content"].as_str()).unwrap_or_default();
    text.encode_utf16().count() <= TEXT_LENGTH_MAX && body.to_string().len() < BODY_BYTES_LIMIT
}

impl Message {
    pub fn new(sender: &str, subject: &str, text: &str) -> Message {
        Message {
            title: format!("Isopod on {sender}: {subject}"),
            lines: text.lines().map(str::to_owned).collect(),
        }
    }

    pub fn of(sender: &str, news: &[News]) -> Message {
        let ended = news.iter().filter(|news| news.has_ended).count();
        let counts: Vec<String> = [(news.len() - ended, "broken"), (ended, "resolved")]
            .iter()
            .filter(|(number, _)| *number > 0)
            .map(|(number, state)| format!("{number} {state}"))
            .collect();

        let line = |news: &News| match news {
            News { has_ended: true, text, .. } => format!("Resolved: {text}"),
            News { is_reminder: true, text, .. } => format!("Still broken: {text}"),
            News { text, .. } => format!("Broken: {text}"),
        };
        Message { lines: news.iter().map(line).collect(), ..Message::new(sender, &counts.join(", "), "") }
    }

    pub fn title_only(&self) -> Message {
        Message { title: self.title.clone(), lines: vec!["The details were refused: see isopod why.".into()] }
    }

    /// With as many lines as fit.
    pub fn body(&self, format: Format) -> Value {
        let mut bodies =
            (1..=self.lines.len().min(LINES_MAX)).rev().map(|shown| self.body_with(shown, format));
        bodies.find(fits).unwrap_or_else(|| self.body_with(0, format))
    }

    fn body_with(&self, shown: usize, format: Format) -> Value {
        let mut lines = self.lines[..shown].to_vec();
        if self.lines.len() > shown {
            lines.push(format!("And {} more: see isopod why.", self.lines.len() - shown));
        }
        let message = lines.join("\n");

        // What users wrote in their objects must not become a mention or a disguised link in a chat.
        let text = format!("{}\n{message}", self.title).replace('@', "@\u{200b}").replace("](", "]\u{200b}(");
        match format {
            Format::Discord => json!({"content": text, "allowed_mentions": {"parse": []}}),
            Format::Common => {
                let text = text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
                json!({"text": text, "title": self.title, "message": message})
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_text_is_divided_so_that_every_line_arrives() {
        for (count, length) in [(0, 0), (9, 10), (12, 10), (21, 300)] {
            let lines: Vec<String> =
                (0..count).map(|number| format!("{number}{}", "&".repeat(length))).collect();

            let parts = divide("new versions", &lines.join("\n"));
            let bodies =
                parts.iter().map(|part| Message::new("a", "new versions", part).body(Format::Common));
            let shown: Vec<String> =
                bodies.map(|body| body["message"].as_str().unwrap().to_owned()).collect();
            assert_eq!(shown.join("\n"), lines.join("\n"));
            assert_eq!(parts.len() == 1, count <= LINES_MAX);
        }
    }

    #[test]
    fn a_message_is_bounded_and_mentions_nobody() {
        for filler in ["x", "&", "\"", "🐛"] {
            let text = format!("<!channel> @all {}", filler.repeat(390 / filler.len()));
            let news = Vec::from_iter((0..500).map(|_| News {
                key: String::new(),
                text: text.clone(),
                has_ended: false,
                is_reminder: false,
            }));

            for (format, field) in [(Format::Common, "text"), (Format::Discord, "content")] {
                let body = Message::of("a", &news).body(format);
                let text = body[field].as_str().unwrap();
                assert!(body.to_string().len() < 4096 && text.encode_utf16().count() <= 2000, "{body}");

                let omitted = 500 - text.matches("Broken: ").count();
                assert!(
                    text.starts_with("Isopod on a: 500 broken") && text.contains(&format!("{omitted} more"))
                );
                assert!(
                    !text.contains("@all") && (format == Format::Discord || !text.contains('<')),
                    "{text}"
                );
            }
        }
    }
}
