//! The flag `-o`, which chooses between text for people and JSON for programs.

use anyhow::Result;
use serde::Serialize;

use crate::print_line;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub enum Format {
    #[default]
    Text,
    Json,
}

// The flag of a command that lists or describes something. Clap would take a doc comment for the command's own.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
#[group(skip)]
pub struct Output {
    /// The format of the output
    #[arg(long, short, value_enum, value_name = "FORMAT", default_value = "text")]
    pub output: Format,
}

impl Output {
    pub fn is_json(&self) -> bool {
        self.output == Format::Json
    }

    /// Prints `value` as JSON, or else the text, unless that is empty.
    pub fn print(&self, value: &impl Serialize, text: impl FnOnce() -> String) -> Result<()> {
        let text = if self.is_json() { serde_json::to_string_pretty(value)? } else { text() };
        if !text.is_empty() {
            print_line!("{}", text.trim_end_matches('\n'));
        }
        Ok(())
    }

    /// As [`Output::print`]. The JSON is an object with the field `items`, so that later releases can add others.
    pub fn print_list(&self, items: &[impl Serialize], text: impl FnOnce() -> String) -> Result<()> {
        #[derive(Serialize)]
        struct List<'a, T> {
            items: &'a [T],
        }

        self.print(&List { items }, text)
    }
}
