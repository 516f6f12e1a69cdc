//! The scripts and style sheets of a page, without which it stays blank.

use std::sync::LazyLock;

use regex::Regex;
use terminal::command;

use super::address::Url;
use super::objects::Target;
use crate::answer::Object;
use crate::browser::{Page, Visit};
use crate::chain::{Chain, broken, doubt, unknown};
use crate::checks::connection;
use crate::facts::{Flow, Optional};
use crate::json::Json;
use crate::kinds::SERVICE;
use crate::words::{count, pattern};

const ASSETS_MAX: usize = 8;

/// Comments and the text of scripts are matched too, so that tags within them are passed over.
static TAG: LazyLock<Regex> = LazyLock::new(|| {
    Regex::new(r"(?is)<!--.*?-->|<(script)([^>]*)>.*?</script|<(link|base)(\s[^>]*)>")
        .expect("a valid expression")
});
static ATTRIBUTE: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r#"([a-zA-Z:-]+)\s*=\s*("[^"]*"|'[^']*'|\S+)"#).expect("a valid expression"));

fn attribute(attributes: &str, name: &str) -> Option<String> {
    let found = ATTRIBUTE.captures_iter(attributes).find(|found| found[1].eq_ignore_ascii_case(name))?;
    Some(found[2].trim_matches(['"', '\'']).replace("&amp;", "&")).filter(|value| !value.is_empty())
}

fn linked(url: &Url, html: &str) -> Vec<Url> {
    let mut base = url.clone();
    let mut assets = vec![];
    for tag in TAG.captures_iter(html) {
        let mut groups = tag.iter().skip(1).flatten().map(|group| group.as_str());
        let (Some(name), Some(attributes)) = (groups.next(), groups.next()) else { continue };
        let name = name.to_ascii_lowercase();
        let link = attribute(attributes, if name == "script" { "src" } else { "href" });
        let Some(link) = link.and_then(|link| base.join(&link)) else { continue };

        if name == "base" {
            base = link;
        } else if name == "script"
            || attribute(attributes, "rel").is_some_and(|rel| rel.eq_ignore_ascii_case("stylesheet"))
        {
            assets.push(link);
        }
    }
    assets
}

/// Gets those on the page's own host, from the address that the page came from.
pub fn check(chain: &mut Chain<'_>, url: &Url, target: &Target<'_>, visit: &Visit, page: &Page) -> Flow {
    if !page.status.is_success() || !page.is_html() {
        return Ok(());
    }
    let assets = linked(url, &page.body);
    let id = target.id(url);

    let is_upgraded = [page.header("content-security-policy"), page.body.as_str()]
        .iter()
        .any(|text| text.contains("upgrade-insecure-requests"));
    if let Some(plain) = assets.iter().find(|asset| url.is_secure && !asset.is_secure && !is_upgraded) {
        return broken(
            "mixed-content",
            id,
            format!("The page comes by HTTPS but loads {plain}, which browsers block as mixed content."),
        )
        .fix("Set the application's base URL to https://, or have it trust X-Forwarded-Proto.")
        .end();
    }
    let is_local =
        |host: &str| matches!(host, "localhost" | "127.0.0.1") || host.ends_with(".svc.cluster.local");
    if let Some(local) = assets.iter().find(|asset| asset.host != url.host && is_local(&asset.host)) {
        return broken(
            "missing-asset",
            id,
            format!("The page loads {local}, an address that means nothing to a visitor's browser."),
        )
        .fix("Set the application's base URL to the one that visitors use.")
        .end();
    }

    // Collected first, so that all are asked for at once.
    let facts = chain.facts;
    let own = assets.iter().filter(|asset| asset.host == url.host && asset.port == url.port).take(ASSETS_MAX);
    let outcomes: Vec<_> = own
        .map(|asset| (asset, facts.visit(&Visit { url: asset.uri.to_string(), ..visit.clone() })))
        .collect();
    let number = outcomes.len();
    let mut scripts = inline_scripts(&page.body);
    for (asset, outcome) in outcomes {
        let path = asset.uri.path();
        let fault = match outcome? {
            Ok(got) if !got.is_good() => got.status.to_string(),
            Ok(got) if got.status.is_success() && got.is_html() && got.body.trim_start().starts_with('<') => {
                "an HTML page".to_owned()
            }
            Ok(got) => {
                scripts.push(got.body.as_str());
                continue;
            }
            Err(_) => return unknown(id, format!("The page needs {path}, which gave no response.")).end(),
        };
        return broken(
            "missing-asset",
            id,
            format!("The page needs {path}, which is answered with {fault}."),
        )
        .fix(advice(url, target, path))
        .end();
    }

    if number > 0 {
        chain.ok(id.clone(), format!("Its scripts and style sheets load ({} tried)", count(number, "file")));
    }
    internal_calls(chain, url, &id, &scripts).optional().map(drop)
}

/// Without blocks of JSON, which often hold the server's own settings.
fn inline_scripts(html: &str) -> Vec<&str> {
    let tags = TAG.captures_iter(html);
    let scripts =
        tags.filter(|tag| tag.get(2).is_some_and(|attributes| !attributes.as_str().contains("json")));
    scripts.filter_map(|tag| Some(tag.get(0)?.as_str())).collect()
}

/// The hosts that a script sends requests to, or sets as an address. Examples in its texts do not count.
fn called_hosts(script: &str) -> Vec<&str> {
    static CALL: LazyLock<Regex> = LazyLock::new(|| {
        pattern(
            r#"(?i)(?:(?:fetch|axios|get|post|socket)\(|(?:url|uri|api|base|endpoint)["']?\s*[:=])\s*["'`](?:http|ws)s?://([a-z0-9.-]+)"#,
        )
    });
    CALL.captures_iter(script).filter_map(|call| Some(call.get(1)?.as_str())).collect()
}

/// Doubts a page whose scripts call a Service by its name.
fn internal_calls(chain: &Chain<'_>, url: &Url, id: &Object, scripts: &[&str]) -> Flow {
    let Some(namespace) = id.namespace.as_deref() else { return Ok(()) };

    for host in scripts.iter().copied().flat_map(called_hosts).filter(|host| *host != url.host) {
        let (names, _) = connection::meanings(host, namespace);
        let called = chain.facts.list_widely(SERVICE, namespace)?.iter().find(|service| {
            names.iter().any(|name| name.namespace == service.namespace() && name.service == service.name())
        });
        if let Some(service) = called {
            let text = format!(
                "A script of the page calls {host}, the name of {}. Scripts run in the visitor's browser, which cannot resolve it.",
                service.id()
            );
            return doubt("internal-address", id.clone(), text)
                .fix("Route a path such as /api to that Service, and have the page call that path.")
                .end();
        }
    }
    Ok(())
}

fn advice(url: &Url, target: &Target<'_>, path: &str) -> String {
    match (target.prefix(), target.option("rewrite-target")) {
        (Some(prefix), _) if !path.starts_with(&format!("{prefix}/")) => {
            let slash = if url.uri.path() == prefix {
                " Relative links need a slash at the end of the page's URL."
            } else {
                ""
            };
            format!(
                "The page is served under {prefix}, but links outside it. Set the application's base path to {prefix}/, or give it a host of its own.{slash}"
            )
        }
        (_, Some(rewrite)) if !rewrite.contains('$') => format!(
            "rewrite-target turns every path into {rewrite}. Remove it, or keep the rest of the path with a capture group."
        ),
        _ if target.rule.is_some_and(|rule| rule["pathType"] == "Exact") => {
            "The rule's pathType is Exact, which takes only the page itself. Make it Prefix.".to_owned()
        }
        _ => format!("See {}", command!("isopod why", url.join(path).as_ref().unwrap_or(url))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_scripts_call_are_told_from_those_that_a_page_mentions() {
        let html = r#"<script>fetch('http://api/todos'); env = {"API_URL": "http://api.shop:80"}</script>
            <script>input({placeholder: "http://example"})</script> <p>fetch("http://text")</p>
            <script type="application/json">{"url": "http://server-side"}</script>"#;
        let hosts: Vec<&str> = inline_scripts(html).into_iter().flat_map(called_hosts).collect();
        assert_eq!(hosts, ["api", "api.shop"]);
    }

    #[test]
    fn scripts_and_style_sheets_are_found_as_a_browser_finds_them() {
        let html = r#"<SCRIPT data-src="no.js" src=a.js></SCRIPT> <!-- <script src="no.js"></script> -->
            <script>write('<link rel="stylesheet" href="no.css">')</script> <link rel="icon" href="no.ico">
            <base href="/base/"> <link href='b.css?x=1&amp;y=2' rel="stylesheet"/> <script src="data:,1"></script>"#;
        let found = linked(&Url::parse("http://ann:secret@a.test/app/#top").unwrap(), html);
        let found: Vec<String> = found.iter().map(|url| url.uri.to_string()).collect();
        assert_eq!(found, ["http://a.test/app/a.js", "http://a.test/base/b.css?x=1&y=2"]);
    }
}
