//! Lists a repository's tags, page by page and within bounds.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use http::header::LINK;
use http::{Method, Response};
use serde::Deserialize;
use tokio::time::{Instant, timeout_at};

use super::Login;
use super::session::{Reply, Session};

/// How many tags are requested per page. This is the most that Amazon's registry accepts; other registries may return
/// fewer.
const TAGS_PER_PAGE: usize = 1000;
/// The most pages that are read of one repository's tags. The limit is high, because some registries list the oldest
/// tags first, and have a tag for every commit.
pub const PAGES_MAX: usize = 200;
const TAGS_MAX: usize = PAGES_MAX * TAGS_PER_PAGE;
/// The time limit for reading all pages after the first, together.
const PAGING_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest tag that the OCI specification allows. Longer tags in a list are ignored.
const TAG_LENGTH_MAX: usize = 128;

/// The tags of a repository.
#[derive(Debug, Default)]
pub struct TagList {
    pub tags: Vec<String>,
    /// Why the list may lack tags. `None` if it is complete.
    pub problem: Option<String>,
}

/// Lists the tags of the session's repository. Fails only if not even the first page can be read; a later failure
/// becomes the list's `problem`.
pub async fn list(session: &mut Session<'_>, logins: &[Login]) -> Result<TagList> {
    let first = session.url(&format!("tags/list?n={TAGS_PER_PAGE}"))?;
    let reply = session.authenticate(Method::GET, first, logins).await?;
    let mut tags = read_page(&reply.response)?;

    let problem = follow_pages(session, reply, &mut tags).await.err();
    let problem = problem
        .map(|error| format!("only its first {} were read: {error:#}", terminal::count(tags.len(), "tag")));
    Ok(TagList { tags, problem })
}

/// Appends the tags of all pages after `reply` to `tags`.
async fn follow_pages(session: &Session<'_>, mut reply: Reply, tags: &mut Vec<String>) -> Result<()> {
    let deadline = Instant::now() + PAGING_TIMEOUT;
    let mut pages = 1;

    while let Some(link) = next_link(&reply.response) {
        ensure!(pages < PAGES_MAX && tags.len() < TAGS_MAX, "the list is too long");
        let next =
            session.for_registry(reply.url.join(link).context("the link to the next page is invalid")?);
        ensure!(next.origin() == reply.url.origin(), "the next page is on another host");

        reply = timeout_at(deadline, session.get(next)).await.ok().context("the list takes too long")??;
        tags.extend(read_page(&reply.response)?);
        pages += 1;
    }
    Ok(())
}

/// Returns the tags in one page of a registry's list.
fn read_page(response: &Response<Bytes>) -> Result<Vec<String>> {
    #[derive(Deserialize)]
    struct Page {
        /// The page's tags. A registry sends null if the repository has no tags.
        #[serde(deserialize_with = "Option::deserialize")]
        tags: Option<Vec<String>>,
    }

    ensure!(response.status().is_success(), "it answers {} for the list of tags", response.status());
    let page: Page = serde_json::from_slice(response.body()).ok().context("its answer is no list of tags")?;
    Ok(page.tags.into_iter().flatten().filter(|tag| tag.len() <= TAG_LENGTH_MAX).collect())
}

/// Returns the URL of the next page, from a header such as `Link: </v2/app/tags/list?last=7>; rel="next"`. `None` on
/// the last page.
fn next_link(response: &Response<Bytes>) -> Option<&str> {
    let headers = response.headers().get_all(LINK).into_iter().filter_map(|value| value.to_str().ok());
    headers.flat_map(|header| header.split('<')).find_map(|link| {
        let (target, parameters) = link.split_once('>')?;
        parameters.replace(['"', ' '], "").split([';', ',']).any(|one| one == "rel=next").then_some(target)
    })
}
