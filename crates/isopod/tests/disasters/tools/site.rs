//! An application's site, as its visitors see it through the Ingress. One visitor logs in and writes rows, and another
//! keeps trying without the login.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use base64::prelude::{BASE64_STANDARD, Engine};
use parking_lot::Mutex;

use crate::machine::ask;
use crate::owner::wire;

pub const LOGIN: &str = "owner:secret";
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
    pub release: u32,
    pub schema: u32,
    pub title: String,
    pub password: String,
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
    pub visits: Mutex<Visits>,
    /// Held during a write, so that a slow write of one step cannot fail in the next.
    writing: Mutex<()>,
}

impl Site {
    /// The visitors come until the site is dropped.
    pub fn with_visitors(name: &'static str, address: &str) -> Arc<Site> {
        let site = Arc::new(Site {
            name,
            address: address.to_owned(),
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

    pub fn read(&self) -> Result<Page, String> {
        let text = self.query("read")?;
        let field = |name: &str| {
            let mut pairs = text.split_whitespace().filter_map(|word| word.split_once('='));
            pairs.find(|pair| pair.0 == name).expect(&text).1.to_owned()
        };

        let settings = Settings {
            release: field("release").parse().expect(&text),
            schema: field("schema").parse().expect(&text),
            title: field("title"),
            password: field("password"),
        };
        Ok(Page { settings, instances: ["site", "database"].map(field), rows: rows_in(&text, self.name) })
    }

    /// Visits without the login, and records it if a protected site shows its page.
    pub fn asks_for_login(&self) -> bool {
        let was_protected = self.visits.lock().is_protected;
        let Ok((status, body)) = self.get("look", "Accept: */*") else { return false };

        let mut visits = self.visits.lock();
        if was_protected && visits.is_protected && status == 200 {
            visits.leak = Some(body);
        }
        status == 401
    }

    fn query(&self, query: &str) -> Result<String, String> {
        match self.get(query, &format!("Authorization: Basic {}", BASE64_STANDARD.encode(LOGIN))) {
            Ok((200, body)) if body.ends_with(" ok") => Ok(body),
            Ok((200, body)) => Err(body),
            Ok((status, body)) => Err(format!("{status} {body}")),
            Err(error) => Err(format!("{error:#}")),
        }
    }

    /// Returns the status and the body. Only a redirect to HTTPS, which the owner turns off, costs a process.
    fn get(&self, query: &str, header: &str) -> Result<(u16, String)> {
        let Site { name, address, .. } = self;
        let host = format!("{name}.home.arpa");
        let mut stream = wire::connect(&format!("{address}:80"))?;
        stream.write_all(format!("GET /?{query} HTTP/1.0\r\nHost: {host}\r\n{header}\r\n\r\n").as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;

        if answer.split(' ').nth(1) == Some("308") {
            answer =
                ask(&format!("-ik -H '{header}' --resolve {host}:443:{address} 'https://{host}/?{query}'"));
        }

        let (head, body) = answer.split_once("\r\n\r\n").context("no answer")?;
        Ok((head.split(' ').nth(1).context("no status")?.parse()?, body.trim().to_owned()))
    }
}
