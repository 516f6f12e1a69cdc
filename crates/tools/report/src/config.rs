//! What a report collects.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use crate::settings::Setting;

pub struct Config {
    /// The files of the archive by name, apart from the settings and the API objects.
    pub sources: Vec<(String, Source)>,
    pub settings: Vec<Setting>,
    /// Files whose tokens and passwords are removed from all text. They need not exist.
    pub credential_files: Vec<PathBuf>,
    pub kubeconfig: PathBuf,
    /// The node whose own objects are collected if the kubeconfig may not list all.
    pub node: Option<String>,
    /// The time limit for each command, and for all API requests together.
    pub timeout: Duration,
}

pub enum Source {
    /// The end of a text file.
    File(PathBuf),
    /// The output of a program, which is given with its arguments.
    Command(Vec<OsString>),
    /// The allowed fields of a program's JSON output, whatever its exit code is.
    JsonCommand(Vec<OsString>),
    /// Something that the caller could not read, with the reason.
    Unavailable(String),
}
