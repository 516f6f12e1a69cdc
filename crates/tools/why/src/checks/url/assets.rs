//! The scripts and style sheets of a page, without which it stays blank.

use std::sync::LazyLock;

use application::browser::Url;
use regex::Regex;
use terminal::command;

use super::objects::Target;
use crate::browser::{Page, Visit};
use crate::chain::{Chain, broken, unknown};
use crate::facts::Flow;
use crate::words::count;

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

    for (asset, outcome) in outcomes {
        let path = asset.uri.path();
        let fault = match outcome? {
            Ok(got) if !got.is_good() => got.status.to_string(),
            Ok(got) if got.status.is_success() && got.is_html() && got.body.trim_start().starts_with('<') => {
                "an HTML page".to_owned()
            }
            Ok(_) => continue,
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
    fn scripts_and_style_sheets_are_found_as_a_browser_finds_them() {
        let html = r#"<SCRIPT data-src="no.js" src=a.js></SCRIPT> <!-- <script src="no.js"></script> -->
            <script>write('<link rel="stylesheet" href="no.css">')</script> <link rel="icon" href="no.ico">
            <base href="/base/"> <link href='b.css?x=1&amp;y=2' rel="stylesheet"/> <script src="data:,1"></script>"#;
        let found = linked(&Url::parse("http://ann:secret@a.test/app/#top").unwrap(), html);
        let found: Vec<String> = found.iter().map(|url| url.uri.to_string()).collect();
        assert_eq!(found, ["http://a.test/app/a.js", "http://a.test/base/b.css?x=1&y=2"]);
    }
}
