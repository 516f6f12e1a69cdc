//! Where a command prints and asks: the process's own streams, or a stand-in for tests.

use std::io::{self, IsTerminal};
use std::sync::{Mutex, PoisonError};

use crate::{note, print_line, write_note};

pub trait Terminal: Sync {
    /// Prints a line of the result.
    fn print(&self, line: &str);
    /// Prints a line that is not part of the result.
    fn note(&self, line: &str);
    /// Whether a person can type an answer.
    fn is_interactive(&self) -> bool;
    /// Whether a person would see a question.
    fn shows_questions(&self) -> bool {
        true
    }
    /// Asks a question, and returns whether the answer is yes. The end of the input means no.
    fn confirm(&self, question: &str) -> io::Result<bool>;
}

pub struct StandardStreams;

impl Terminal for StandardStreams {
    fn print(&self, line: &str) {
        print_line!("{line}");
    }

    fn note(&self, line: &str) {
        note!("{line}");
    }

    fn is_interactive(&self) -> bool {
        io::stdin().is_terminal()
    }

    fn shows_questions(&self) -> bool {
        io::stderr().is_terminal()
    }

    fn confirm(&self, question: &str) -> io::Result<bool> {
        write_note(format_args!("{question} [y/N] "));
        let mut answer = String::new();
        if io::stdin().read_line(&mut answer)? == 0 || !self.is_interactive() {
            note!("");
        }
        Ok(matches!(answer.trim().to_lowercase().as_str(), "y" | "yes"))
    }
}

/// A terminal for tests, which always gives the same answer and records what it shows.
#[derive(Default)]
pub struct Scripted {
    is_interactive: bool,
    answer: bool,
    printed: Mutex<String>,
    noted: Mutex<String>,
}

impl Scripted {
    pub fn person(answer: bool) -> Scripted {
        Scripted { is_interactive: true, answer, ..Scripted::default() }
    }

    pub fn pipe(answer: bool) -> Scripted {
        Scripted { answer, ..Scripted::default() }
    }

    /// What would be on standard output.
    pub fn printed(&self) -> String {
        self.printed.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// What would be on standard error, questions included.
    pub fn noted(&self) -> String {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

impl Terminal for Scripted {
    fn print(&self, line: &str) {
        self.printed.lock().unwrap_or_else(PoisonError::into_inner).extend([line, "\n"]);
    }

    fn note(&self, line: &str) {
        self.noted.lock().unwrap_or_else(PoisonError::into_inner).extend([line, "\n"]);
    }

    fn is_interactive(&self) -> bool {
        self.is_interactive
    }

    fn confirm(&self, question: &str) -> io::Result<bool> {
        self.note(question);
        Ok(self.answer)
    }
}
