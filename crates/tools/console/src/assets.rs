//! The files of the page, which are part of the program.

use crate::reply::{self, Reply};

macro_rules! files {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("../web/", $name)))),*] };
}

const FILES: &[(&str, &str)] = files![
    "api.js",
    "applications.js",
    "changes.js",
    "chart.js",
    "cluster.js",
    "commands.js",
    "console.css",
    "dom.js",
    "evidence.js",
    "facts.js",
    "filter.js",
    "icon.svg",
    "index.html",
    "keyboard.js",
    "layout.js",
    "log-follower.js",
    "log-lines.js",
    "log-view.js",
    "logs.js",
    "main.js",
    "manifest.js",
    "map.js",
    "nodes.js",
    "owner.js",
    "panel.js",
    "restart.js",
    "status.js",
    "storage.js",
    "timeline.js",
    "usage.js",
    "versions.js",
    "why.js",
];

pub fn find(path: &str) -> Option<Reply> {
    let wanted = if path == "/" { "index.html" } else { path.strip_prefix('/')? };
    let (name, text) = FILES.iter().find(|(name, _)| *name == wanted)?;
    let content_type = match name.rsplit_once('.')?.1 {
        "html" => "text/html; charset=utf-8",
        "css" => "text/css; charset=utf-8",
        "svg" => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some(reply::whole(content_type, *text))
}
