//! The form of a log line: `TIME LEVEL component: span{fields}: message fields`.

use std::fmt;

use tracing::{Event, Level};
use tracing_subscriber::Registry;
use tracing_subscriber::fmt::format::{DefaultFields, Writer};
use tracing_subscriber::fmt::time::{FormatTime, SystemTime};
use tracing_subscriber::fmt::{FmtContext, FormatEvent, FormatFields, FormattedFields};

use crate::components::{self, LIBRARIES};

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

        context.format_fields(out.by_ref(), event)?;
        writeln!(out)
    }
}
