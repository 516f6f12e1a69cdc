//! The form of a log line: `TIME LEVEL component: span{fields}: message fields`.

use std::fmt;

use tracing::field::{Field, Visit};
use tracing::{Event, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::field::VisitOutput;
use tracing_subscriber::fmt::format::{DefaultFields, DefaultVisitor, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormattedFields};

use crate::components::{self, LIBRARIES};
use crate::shorten_api_errors;

pub struct Line;

impl FormatEvent<Registry, DefaultFields> for Line {
    fn format_event(
        &self,
        context: &FmtContext<'_, Registry, DefaultFields>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        SystemTime.format_time(&mut out)?;
        match *event.metadata().level() {
            Level::ERROR if out.has_ansi_escapes() => write!(out, " \x1b[31mERROR\x1b[0m ")?,
            Level::WARN if out.has_ansi_escapes() => write!(out, "  \x1b[33mWARN\x1b[0m ")?,
            level => write!(out, " {level:>5} ")?,
        }

        let target = event.metadata().target();
        match components::of_target(target) {
            LIBRARIES => write!(out, "{LIBRARIES}: {target}: ")?,
            component => write!(out, "{component}: ")?,
        }

        for span in context.event_scope().into_iter().flat_map(|scope| scope.from_root()) {
            let extensions = span.extensions();
            match extensions.get::<FormattedFields<DefaultFields>>().filter(|fields| !fields.is_empty()) {
                Some(fields) => write!(out, "{}{{{fields}}}: ", span.name())?,
                None => write!(out, "{}: ", span.name())?,
            }
        }

        let mut fields = Fields(DefaultVisitor::new(out.by_ref(), true));
        event.record(&mut fields);
        fields.0.finish()?;
        writeln!(out)
    }
}

/// Writes the fields of an event, and shortens the API server's errors in them.
struct Fields<'a>(DefaultVisitor<'a>);

/// Other fields, such as those of the access log, must show exactly what a client sent.
const ERROR_FIELDS: [&str; 2] = ["message", "error"];

impl Visit for Fields<'_> {
    fn record_str(&mut self, field: &Field, value: &str) {
        if ERROR_FIELDS.contains(&field.name()) {
            self.0.record_str(field, &shorten_api_errors(value));
        } else {
            self.0.record_str(field, value);
        }
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if ERROR_FIELDS.contains(&field.name()) {
            let text = format!("{value:?}");
            self.0.record_debug(field, &format_args!("{}", shorten_api_errors(&text)));
        } else {
            self.0.record_debug(field, value);
        }
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.0.record_error(field, value);
    }
}
