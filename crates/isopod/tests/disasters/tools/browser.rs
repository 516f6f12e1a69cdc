//! How the sites greet a visitor, and how a browser gets from the front page to the page that it shows.

use anyhow::{Result, bail};

/// The address to which [`Front::LoginElsewhere`] sends its visitors, as in `files/site.cgi`.
pub const FOREIGN_LOGIN: &str = "192.0.2.1:8099";
const REDIRECTS_MAX: usize = 10;

/// What a healthy site does at `/`. All its releases do the same.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Front {
    Page,
    /// It leads to `/dashboard/`, by a relative and then an absolute redirect. Only that page needs the database.
    Redirect,
    LoginElsewhere,
    /// The program itself answers 401.
    OwnLogin,
    /// It has never had a page there, and answers 404.
    Api,
}

impl Front {
    /// The status with which a browser's visit of the healthy site ends.
    pub fn usual_status(self) -> u16 {
        match self {
            Front::Page | Front::Redirect => 200,
            Front::LoginElsewhere => 302,
            Front::OwnLogin => 401,
            Front::Api => 404,
        }
    }
}

pub struct Response {
    pub status: u16,
    pub location: Option<String>,
    pub body: String,
}

/// Requests the front page, and follows the redirects within `host`. Returns the last path and its status.
pub fn browse(host: &str, get: impl Fn(&str) -> Result<Response>) -> Result<(String, u16)> {
    let mut path = "/".to_owned();
    for _ in 0..REDIRECTS_MAX {
        let response = get(&path)?;
        match response.location.as_deref().and_then(|location| path_within(host, location)) {
            Some(next) => path = next.to_owned(),
            None => return Ok((path, response.status)),
        }
    }
    bail!("the redirects do not end")
}

fn path_within<'a>(host: &str, location: &'a str) -> Option<&'a str> {
    let path = match location.split_once("://") {
        Some((_, rest)) => rest.strip_prefix(host)?,
        None => location,
    };
    path.starts_with('/').then_some(path)
}
