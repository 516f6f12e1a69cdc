//! Follows the blocks of snippets for one request.

use http::{StatusCode, Uri};

use super::block::{Block, Flag, Location, Place, Step};
use super::response_headers::ResponseHeaders;
use crate::config::allowance::Exhausted;
use crate::config::paths;
use crate::config::template::{Groups, Template, Variables};

/// A response in the backend's place.
pub enum Reply {
    Redirect(StatusCode, String),
    Text(StatusCode, String),
}

impl Reply {
    /// Whether it is an error.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Reply::Text(status, _) if status.as_u16() >= 400)
    }
}

impl From<Exhausted> for Reply {
    fn from(why: Exhausted) -> Reply {
        Reply::Text(Exhausted::STATUS, format!("{why}\n"))
    }
}

/// Why the rest of a block is skipped.
pub enum Stop {
    Reply(Reply),
    /// The rewritten path is to be routed anew.
    Last,
    /// The rewritten path is final.
    Break,
}

impl From<Exhausted> for Stop {
    fn from(why: Exhausted) -> Stop {
        Stop::Reply(why.into())
    }
}

fn refusal(status: StatusCode, text: &str) -> Stop {
    Stop::Reply(Reply::Text(status, format!("{text}\n")))
}

/// What the blocks have made of a request so far.
pub struct Run<'a> {
    request: Variables<'a>,
    pub uri: Uri,
    /// Whether `uri` has changed since the caller reset this.
    pub is_rewritten: bool,
    /// What `$1` to `$9` stand for.
    pub groups: Option<Groups>,
    /// Those of the locations and conditions that were entered.
    pub headers: ResponseHeaders<Template>,
}

impl<'a> Run<'a> {
    /// Starts with a request that nothing has changed yet.
    pub fn new(request: Variables<'a>) -> Run<'a> {
        let uri = request.uri.clone();
        Run { request, uri, is_rewritten: false, groups: None, headers: ResponseHeaders::default() }
    }

    /// The request as it is now.
    pub fn variables(&self) -> Variables<'_> {
        Variables { uri: &self.uri, ..self.request }
    }

    /// Follows the block's `rewrite`, `return`, `set` and `if` in their order.
    pub fn steps(&mut self, block: &Block) -> Result<(), Stop> {
        let headers = block.headers.render_except_own(&self.variables(), self.groups.as_ref())?;
        self.headers.nest(headers);

        for step in &block.steps {
            let request = Variables { uri: &self.uri, ..self.request };
            match step {
                Step::Return(status, text) => {
                    return Err(self.reply(*status, text.render_with(&request, self.groups.as_ref())?));
                }
                Step::Set(variable, value) => {
                    request.set(variable, value.render_with(&request, self.groups.as_ref())?)
                }
                Step::Rewrite(pattern, target, flag) => {
                    request.allowance.spend(pattern.cost(request.uri.path().as_bytes()))?;
                    self.groups = Groups::of(pattern, request.uri.path());
                    if self.groups.is_some() {
                        self.rewrite(target, *flag)?;
                    }
                }
                Step::If(condition, inner) => {
                    // No spelling may get a path past a refusal.
                    let holds = if inner.refuses() {
                        condition.holds_in_any_reading(&request)?
                    } else {
                        condition.holds(&request)?
                    };
                    condition.capture(&request, &mut self.groups)?;
                    if holds {
                        self.steps(inner)?;
                    }
                }
            }
        }
        Ok(())
    }

    /// Follows only the block's errors, and the variables that they may depend on, for a request that the block may
    /// neither rewrite nor redirect.
    pub fn refusals(&mut self, block: &Block) -> Result<(), Stop> {
        for step in &block.steps {
            let request = Variables { uri: &self.uri, ..self.request };
            match step {
                Step::Return(status, text) if status.as_u16() >= 400 => {
                    return Err(self.reply(*status, text.render_with(&request, None)?));
                }
                Step::Set(variable, value) => {
                    request.set(variable, value.render_with(&request, self.groups.as_ref())?)
                }
                Step::If(condition, inner) => {
                    let holds = if inner.sets_variables() && !inner.refuses() {
                        condition.holds(&request)?
                    } else {
                        condition.holds_in_any_reading(&request)?
                    };
                    condition.capture(&request, &mut self.groups)?;
                    if holds {
                        self.refusals(inner)?;
                    }
                }
                Step::Return(..) | Step::Rewrite(..) => {}
            }
        }
        Ok(())
    }

    fn rewrite(&mut self, target: &Template, flag: Flag) -> Result<(), Stop> {
        let target = target.render_target(&self.variables(), self.groups.as_ref())?;
        if let Flag::Redirect(status) = flag {
            return Err(self.reply(status, target));
        }

        let invalid = || refusal(StatusCode::BAD_REQUEST, "the rewritten path is invalid");
        self.uri = paths::rewritten_uri(target).ok_or_else(invalid)?;
        self.is_rewritten = true;
        match flag {
            Flag::Last => Err(Stop::Last),
            Flag::Break => Err(Stop::Break),
            _ => Ok(()),
        }
    }

    fn reply(&self, status: StatusCode, text: String) -> Stop {
        if !matches!(status.as_u16(), 301..=303 | 307 | 308) {
            return Stop::Reply(Reply::Text(status, text));
        }

        // A browser would take the start of such a path for a host, which a visitor may have chosen.
        if text.starts_with("//") || text.starts_with("/\\") {
            let url = format!("{}://{}{text}", self.request.entry.scheme(), self.request.host_as_written());
            return Stop::Reply(Reply::Redirect(status, url));
        }
        Stop::Reply(Reply::Redirect(status, text))
    }

    /// Follows the block's location for the path, in each way that a backend may read the path.
    pub fn location(&mut self, block: &Block) -> Result<(), Stop> {
        for path in paths::readings(self.uri.path()) {
            if let Some(location) = self.locate(block, &path)?.pop() {
                self.enter(location)?;
            }
        }
        Ok(())
    }

    fn locate<'b>(&self, block: &'b Block, path: &str) -> Result<Vec<&'b Location>, Exhausted> {
        self.request.allowance.spend(block.cost_of_locating(path))?;
        Ok(block.locate(path))
    }

    fn enter(&mut self, location: &Location) -> Result<(), Stop> {
        if let Place::Pattern(pattern) = &location.place {
            self.request.allowance.spend(pattern.cost(self.uri.path().as_bytes()))?;
            self.groups = Groups::of(pattern, self.uri.path());
        }

        match self.steps(&location.block) {
            Ok(()) if self.is_rewritten => Err(Stop::Last),
            Ok(()) if location.lets_through() => Ok(()),
            Ok(()) | Err(Stop::Break) => {
                Err(refusal(StatusCode::NOT_FOUND, "a snippet's location has no backend"))
            }
            stop => stop,
        }
    }

    /// Checks the `allow` and `deny` of the block, and of its locations for the path.
    ///
    /// A location opens nothing that a block around it denies: with nginx, its requests would not reach the backend.
    pub fn check_client(&self, block: &Block) -> Result<(), Stop> {
        let client = self.request.entry.address;
        let mut locations = vec![];
        for path in paths::readings(self.uri.path()) {
            locations.extend(self.locate(block, &path)?);
        }

        if block.clients.admit(client)
            && locations.iter().all(|location| location.block.clients.admit(client))
        {
            return Ok(());
        }
        Err(refusal(StatusCode::FORBIDDEN, "the Ingress's snippet denies this request"))
    }
}
