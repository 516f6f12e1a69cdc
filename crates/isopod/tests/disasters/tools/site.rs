//! An application's site, as its visitors see it through the Ingress or a published port. One visitor logs in and writes rows, and another
//! keeps trying without the login.

use std::collections::BTreeSet;
use std::fmt;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;

use super::browser::{Front, Response, browse};
use crate::machine::ask;
use crate::owner::wire;

pub const LOGIN: &str = "owner:secret";
pub const PUBLISHED_PORT: u16 = 8091;
const PAUSE_BETWEEN_VISITS: Duration = Duration::from_secs(4);

/// A row is a line such as `row-blog-17`. These are the numbers of one application's rows.
pub type Rows = BTreeSet<u32>;

pub fn rows_in(text: &str, application: &str) -> Rows {
    let prefix = format!("row-{application}-");
    text.split_whitespace().filter_map(|word| word.strip_prefix(&prefix)?.parse().ok()).collect()
}

#[derive(Clone, Default)]
pub struct Page {
    pub settings: Settings,
    /// This changes when the site's or the database's container starts again.
    pub instances: [String; 2],
    pub rows: Rows,
}

#[derive(Clone, Debug, Default, PartialEq)]
pub struct Settings {
    /// The tag of the site's image, such as `1.7-blog`. Several releases may have had it.
    pub tag: String,
    pub database_tag: String,
    pub release: u32,
    pub schema: u32,
    pub title: String,
    pub password: String,
}

/// Why a site does not count as answering.
pub enum Failure {
    /// The program or its database was not reached, as while one of them starts.
    Unreached(String),
    /// The program has answered, and waiting will not change its answer.
    Lasting(String),
    /// A page has a status from 400 to 499 that is not its usual one.
    ClientError(String),
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Failure::Unreached(text) | Failure::Lasting(text) | Failure::ClientError(text)) = self;
        f.write_str(text)
    }
}

#[derive(Default)]
pub struct Visits {
    last_row: u32,
    pub acknowledged: Rows,
    /// The first write that has failed since the judge last looked.
    pub failure: Option<String>,
    pub is_protected: bool,
    /// What the protected site has shown without the login.
    pub leak: Option<String>,
}

pub struct Site {
    name: &'static str,
    address: String,
    port: u16,
    /// The header `Host` of its visitors.
    host: String,
    pub front: Front,
    pub visits: Mutex<Visits>,
    /// Held during a write, so that a slow write of one step cannot fail in the next.
    writing: Mutex<()>,
}

impl Site {
    /// The visitors come until the site is dropped.
    pub fn with_visitors(name: &'static str, address: &str, is_published: bool, front: Front) -> Arc<Site> {
        let (port, host) = match is_published {
            true => (PUBLISHED_PORT, format!("{address}:{PUBLISHED_PORT}")),
            false => (80, format!("{name}.home.arpa")),
        };
        let site = Arc::new(Site {
            name,
            address: address.to_owned(),
            port,
            host,
            front,
            visits: Mutex::default(),
            writing: Mutex::default(),
        });
        let weak = Arc::downgrade(&site);
        std::thread::spawn(move || {
            while let Some(site) = weak.upgrade() {
                let _ = site.write();
                site.asks_for_login();
                drop(site);
                std::thread::sleep(PAUSE_BETWEEN_VISITS);
            }
        });
        site
    }

    pub fn write(&self) -> Result<(), String> {
        let _writing = self.writing.lock();
        let row = self.visits.lock().last_row + 1;
        let answer = self.query(&format!("write,row-{}-{row}", self.name));

        let mut visits = self.visits.lock();
        visits.last_row = row;
        match &answer {
            Ok(_) => visits.acknowledged.extend([row]),
            Err(why) if visits.failure.is_none() => {
                visits.failure = Some(format!("at {}: {why}", jiff::Timestamp::now()))
            }
            Err(_) => {}
        }
        answer.map(drop)
    }

    pub fn acknowledged(&self) -> Rows {
        self.visits.lock().acknowledged.clone()
    }

    /// The arguments with which curl sends a query.
    pub fn curl_arguments(&self, query: &str) -> String {
        format!("-u {LOGIN} -H 'Host: {}' '{}:{}/?{query}'", self.host, self.address, self.port)
    }

    /// As [`Site::look`], for the waits, which take a text.
    pub fn read(&self) -> Result<Page, String> {
        self.look().map_err(|failure| failure.to_string())
    }

    /// Reads the database, and visits the front page as a browser does.
    pub fn look(&self) -> Result<Page, Failure> {
        let text = self.query("read").map_err(|why| match why.contains(" refused: ") {
            true => Failure::Lasting(why),
            false => Failure::Unreached(why),
        })?;
        self.visit_front_page()?;

        // Otherwise, the verdict would depend on the second in which the judge looks.
        if field(&text, "flaw") == "ExitsLater" {
            let release = field(&text, "release");
            return Err(Failure::Lasting(format!("release {release} exits after ten seconds")));
        }
        Ok(self.page_in(&text))
    }

    /// As [`Site::read`], whatever the front page does.
    pub fn read_database(&self) -> Result<Page, String> {
        Ok(self.page_in(&self.query("read")?))
    }

    fn page_in(&self, text: &str) -> Page {
        let settings = Settings {
            tag: field(text, "tag"),
            database_tag: field(text, "database-tag"),
            release: field(text, "release").parse().expect(text),
            schema: field(text, "schema").parse().expect(text),
            title: field(text, "title"),
            password: field(text, "password"),
        };
        let instances = ["site", "database"].map(|name| field(text, name));
        Page { settings, instances, rows: rows_in(text, self.name) }
    }

    fn visit_front_page(&self) -> Result<(), Failure> {
        let (path, status) = browse(&self.host, |path| self.get(path, &login_header()))
            .map_err(|error| Failure::Unreached(format!("{error:#}")))?;
        let usual = self.front.usual_status();

        let text = format!("a browser ends at {path} with {status} instead of {usual}");
        match status {
            _ if status == usual => Ok(()),
            400..500 => Err(Failure::ClientError(text)),
            500 => Err(Failure::Lasting(text)),
            _ => Err(Failure::Unreached(text)),
        }
    }

    /// Visits without the login, and records it if a protected site shows its page.
    pub fn asks_for_login(&self) -> bool {
        let was_protected = self.visits.lock().is_protected;
        let Ok(Response { status, body, .. }) = self.get("/?look", "Accept: */*") else { return false };

        let mut visits = self.visits.lock();
        if was_protected && visits.is_protected && status == 200 {
            visits.leak = Some(body);
        }
        status == 401
    }

    fn query(&self, query: &str) -> Result<String, String> {
        match self.get(&format!("/?{query}"), &login_header()) {
            Ok(Response { status: 200, body, .. }) if body.ends_with(" ok") => Ok(body),
            Ok(Response { status: 200, body, .. }) => Err(body),
            Ok(Response { status, body, .. }) => Err(format!("{status} {body}")),
            Err(error) => Err(format!("{error:#}")),
        }
    }

    /// Only the proxy's redirect to HTTPS, which the owner turns off, costs a process.
    fn get(&self, path: &str, header: &str) -> Result<Response> {
        let Site { host, address, port, .. } = self;
        let mut stream = wire::connect(&format!("{address}:{port}"))?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\nHost: {host}\r\n{header}\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;

        if answer.split(' ').nth(1) == Some("308") {
            answer = ask(&format!("-ik -H '{header}' --resolve {host}:443:{address} 'https://{host}{path}'"));
        }

        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        let mut headers = head.lines().filter_map(|line| line.split_once(": "));
        let location = headers.find(|(name, _)| name.eq_ignore_ascii_case("location"));
        Ok(Response {
            status: head.split(' ').nth(1).context("no status")?.parse()?,
            location: location.map(|(_, value)| value.to_owned()),
            body: body.trim().to_owned(),
        })
    }
}

/// The value of a word `NAME=VALUE` in a site's answer.
fn field(text: &str, name: &str) -> String {
    let mut pairs = text.split_whitespace().filter_map(|word| word.split_once('='));
    pairs.find(|pair| pair.0 == name).expect(text).1.to_owned()
}

fn login_header() -> String {
    format!("Authorization: Basic {}", BASE64_STANDARD.encode(LOGIN))
}
