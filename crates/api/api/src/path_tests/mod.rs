//! Checks the paths that this crate reads and writes by string against the schema tables. A misspelt field would
//! read as absent, and its validation would silently not happen.
//!
//! [`literals`] covers every path that is written out in a call, but does not know the type that it is used on.
//! [`typed`] knows the type, and sees names from lists and variables too, but only in code that its objects reach.

mod literals;
mod typed;
