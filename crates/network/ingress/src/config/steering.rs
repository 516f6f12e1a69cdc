//! Decides what snippets make of a request, in the order of nginx's phases. Pure.
//!
//! The host's `server-snippet` comes first, and then the `configuration-snippet` of the rule. A rewritten path may lead
//! to another rule, whose restrictions then apply.

use std::sync::Arc;

use http::{HeaderValue, StatusCode, Uri};
use percent_encoding::utf8_percent_encode;

use crate::config::access::Access;
use crate::config::paths;
use crate::config::routes::{HostSnippet, Routes, Rule};
use crate::config::snippet::{Block, Reply, ResponseHeaders, Run, Stop};
use crate::config::template::{Arrival, Variables};

/// How often a request may be routed anew, as in nginx.
const ROUNDS_MAX: usize = 10;

/// What is to be done with a request.
pub enum Action {
    /// Serve it as the rule's annotations say.
    Forward,
    /// Check the rule's restrictions, and then request this path from its backend.
    ForwardTo(Uri),
    Reply(Reply),
}

/// The outcome of the snippets for one request.
pub struct Course {
    pub arrival: Arrival,
    /// The path and query that have led to the rule.
    pub uri: Uri,
    pub action: Action,
    /// Those of the locations and conditions that the request has entered.
    pub headers: ResponseHeaders<HeaderValue>,
}

impl Course {
    /// For a request that no snippet steers.
    pub fn straight(uri: &Uri) -> Course {
        let headers = ResponseHeaders::default();
        Course { arrival: Arrival::of(uri), uri: uri.clone(), action: Action::Forward, headers }
    }
}

/// Follows the snippets for a request whose path leads to `rule`.
///
/// Returns the rule that gets it in the end, which is `None` if the `server-snippet` replies. There is no course if no
/// snippet has a say.
pub fn steer<'a>(
    routes: &'a Routes,
    server: Option<&'a HostSnippet>,
    rule: Option<&'a Arc<Rule>>,
    request: &Variables<'_>,
) -> (Option<&'a Arc<Rule>>, Option<Box<Course>>) {
    if server.is_none() && rule.is_none_or(|rule| rule.script().is_none()) {
        return (rule, None);
    }

    let (reached, course) = steer_as_spelt(routes, server, rule, request);

    // No spelling may get a path past a refusal. A condition that only sets a variable does not know whether that will
    // allow or refuse the request, so the snippets are followed once for each spelling.
    let scripts =
        [rule, reached].into_iter().flatten().filter_map(|rule| rule.script()).map(|script| &**script);
    if scripts.chain(server.map(|server| &server.snippet.block)).any(Block::sets_variables) {
        for uri in other_spellings(request.uri) {
            let (reached, course) =
                steer_as_spelt(routes, server, rule, &Variables { uri: &uri, ..*request });
            if matches!(&course.action, Action::Reply(reply) if reply.is_refusal()) {
                return (reached, Some(course));
            }
        }
    }
    (reached, Some(course))
}

/// The other paths that a backend may take the path of `uri` for, each with the same query.
fn other_spellings(uri: &Uri) -> Vec<Uri> {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    paths::readings(uri.path())
        .iter()
        .map(|reading| utf8_percent_encode(reading, paths::ESCAPED).to_string())
        .filter(|path| path != uri.path())
        .filter_map(|path| Uri::builder().path_and_query(path + query.as_str()).build().ok())
        .collect()
}

fn steer_as_spelt<'a>(
    routes: &'a Routes,
    server: Option<&'a HostSnippet>,
    rule: Option<&'a Arc<Rule>>,
    request: &Variables<'_>,
) -> (Option<&'a Arc<Rule>>, Box<Course>) {
    let arrival = Arrival::of(request.uri);
    let run = Run::new(Variables { arrival: Some(&arrival), ..*request });
    let mut steering = Steering { routes, server, rule, run };
    let action = steering.follow();

    let (action, headers) = match steering.run.headers.render(&steering.run.variables(), None) {
        Ok(headers) => (action, headers),
        Err(why) => (Action::Reply(why.into()), ResponseHeaders::default()),
    };
    let Steering { rule, run: Run { uri, .. }, .. } = steering;
    (rule, Box::new(Course { arrival, uri, action, headers }))
}

struct Steering<'a, 'r> {
    routes: &'a Routes,
    server: Option<&'a HostSnippet>,
    rule: Option<&'a Arc<Rule>>,
    run: Run<'r>,
}

impl Steering<'_, '_> {
    fn follow(&mut self) -> Action {
        let outcome = match self.server {
            Some(server) if self.is_for(server) => self.run.steps(&server.snippet.block),
            Some(server) => self.run.refusals(&server.snippet.block),
            None => Ok(()),
        };
        if let Err(Stop::Reply(reply)) = outcome {
            return self.reply_of_server(reply);
        }

        for _ in 0..ROUNDS_MAX {
            if std::mem::take(&mut self.run.is_rewritten) {
                let path = paths::normalized(self.run.uri.path());
                self.rule = self.routes.find(self.run.variables().host_name(), &path);
            }

            let routed = self.run.uri.clone();
            let outcome = match self.server_location() {
                Err(Stop::Reply(reply)) => return self.reply_of_server(reply),
                outcome => outcome.and_then(|()| self.script_of_rule()),
            };
            match outcome {
                Ok(()) => return Action::Forward,
                Err(Stop::Reply(reply)) => return Action::Reply(reply),
                Err(Stop::Break) => return Action::ForwardTo(std::mem::replace(&mut self.run.uri, routed)),
                Err(Stop::Last) => self.run.headers = ResponseHeaders::default(),
            }
        }
        Action::Reply(Reply::Text(
            StatusCode::INTERNAL_SERVER_ERROR,
            "the snippet's rewrites loop\n".to_owned(),
        ))
    }

    /// Whether the request is not on its way to another namespace's rule.
    fn is_for(&self, server: &HostSnippet) -> bool {
        self.rule.is_none_or(|rule| rule.namespace == server.namespace)
    }

    fn reply_of_server(&mut self, reply: Reply) -> Action {
        self.rule = None;
        if let Some(server) = self.server {
            let outer = match server.snippet.headers.render_except_own(&self.run.variables(), None) {
                Ok(outer) => outer,
                Err(why) => return Action::Reply(why.into()),
            };
            let inner = std::mem::replace(&mut self.run.headers, outer);
            self.run.headers.nest(inner);
        }
        Action::Reply(reply)
    }

    fn server_location(&mut self) -> Result<(), Stop> {
        let Some(server) = self.server else { return Ok(()) };
        let block = &server.snippet.block;

        // nginx prefers the solver's longer path to a location such as `/.well-known`.
        if self.rule.is_some_and(|rule| rule.is_for_challenges()) {
            return self.run.check_client(block);
        }

        if self.is_for(server) {
            self.run.location(block)?;
        } else if let Err(Stop::Reply(reply)) = Run::new(self.run.variables()).location(block)
            && reply.is_refusal()
        {
            // Another namespace's requests are never diverted, but its rules may count on the host's restrictions.
            return Err(Stop::Reply(reply));
        }
        self.run.check_client(block)
    }

    fn script_of_rule(&mut self) -> Result<(), Stop> {
        let Some(rule) = self.rule.filter(|rule| !matches!(rule.access.as_deref(), Some(Access::Closed)))
        else {
            return Ok(());
        };
        let Some((script, options)) = rule.script().zip(rule.options.as_ref()) else { return Ok(()) };

        self.run.location(script)?;
        self.run.check_client(script)?;
        self.run.groups = rule.groups(self.run.uri.path());
        self.run.steps(script)?;

        // In nginx, the directives of these annotations follow the snippet, and keep the request with the rule.
        let is_kept = || {
            options.redirect.is_some()
                || options.rewrite.is_some() && rule.groups(self.run.uri.path()).is_some()
        };
        if self.run.is_rewritten && !is_kept() { Err(Stop::Last) } else { Ok(()) }
    }
}
