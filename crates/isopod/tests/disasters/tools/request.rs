//! A command of the owner, and what the owner expects of it.

use super::advice::without_sudo;
use super::plan::{Flaw, Seat};
use super::site::Rows;

/// The seconds that a command may wait for an application that should come up, on a busy machine.
pub const LONG_WAIT: u32 = 90;
/// The same for an application that will probably fail. The judge accepts a command that gives up too early.
pub const SHORT_WAIT: u32 = 6;
/// The same for advice, whose outcome the owner cannot foresee.
pub const ADVICE_WAIT: u32 = 15;

pub struct Request {
    pub line: String,
    pub seat: Seat,
    pub rows: AskedRows,
    pub prospect: Prospect,
    /// After a fault, the owner repeats the command unasked, because Isopod cannot know what was intended.
    pub is_repeated: bool,
}

#[derive(Clone, Copy, PartialEq)]
pub enum Prospect {
    /// Without a fault, the command must succeed. Otherwise, a tool that refuses everything would keep all rules.
    Succeeds,
    MayBeRefused,
    MayBreakSite,
}

pub enum AskedRows {
    /// All that the database has, also those that are written meanwhile.
    Present,
    /// These, and no others from before the command.
    Exactly(Rows),
    AtLeast(Rows),
}

impl Request {
    pub fn new(line: impl Into<String>) -> Request {
        Request {
            line: line.into(),
            seat: Seat::Server,
            rows: AskedRows::Present,
            prospect: Prospect::Succeeds,
            is_repeated: false,
        }
    }

    pub fn asking_for(self, rows: AskedRows) -> Request {
        Request { rows, ..self }
    }

    pub fn repeated(self) -> Request {
        Request { is_repeated: true, ..self }
    }

    pub fn refusable(self) -> Request {
        Request { prospect: Prospect::MayBeRefused, ..self }
    }

    pub fn risky_if(self, is_risky: bool) -> Request {
        if is_risky { Request { prospect: Prospect::MayBreakSite, ..self } } else { self }
    }
}

pub fn is_isopod(line: &str, subcommands: &[&str]) -> bool {
    let rest = without_sudo(line).strip_prefix("isopod ");
    rest.is_some_and(|rest| subcommands.iter().any(|subcommand| rest.starts_with(subcommand)))
}

/// Limits how long a command waits, which by default is up to five minutes. Advice is changed in no other way.
/// An update watches its new release just long enough for the `flaw` to show.
pub fn with_wait(line: &str, seconds: u32, flaw: Option<Flaw>) -> String {
    let waits = [
        "undo",
        "update",
        "backup restore",
        "trash restore",
        "compose up",
        "compose start",
        "compose restart",
    ];
    if !is_isopod(line, &waits) || line.contains("--wait-timeout") {
        return line.to_owned();
    }

    let watch = match flaw {
        _ if !is_isopod(line, &["update"]) => "",
        Some(Flaw::ExitsLater) => " --watch 20s",
        _ => " --watch 1s",
    };
    let (own, wrapped) = line.split_at(line.find(" -- ").unwrap_or(line.len()));
    format!("{own} --wait-timeout {seconds}s{watch}{wrapped}")
}
