//! Requests a URL. Whoever knows the URL can post, and often read, so no error repeats its path or password.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::header::{AUTHORIZATION, CONTENT_TYPE, USER_AGENT};
use http::{StatusCode, Uri};
use http_body_util::{BodyExt as _, Limited};
use outbound::{Body, Proxy, Reuse, Trust};
use percent_encoding::percent_decode_str;
use tokio::time::timeout;

use crate::message::{Format, Message};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// For how long a request is repeated at once. Its sender tries again later.
const PATIENCE: Duration = Duration::from_secs(10);
const ANSWER_BYTES_MAX: usize = 4096;
const REASON_CHARS_MAX: usize = 200;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the receiver answered {status}{}{reason}", if reason.is_empty() { "" } else { ": " })]
    Refused { status: StatusCode, reason: String },
    #[error("the receiver did not answer in time")]
    TimedOut,
    #[error(transparent)]
    Connection(#[from] outbound::Error),
    #[error(transparent)]
    Request(#[from] http::Error),
}

impl Error {
    /// Whether another text might be accepted. Filters answer 403, and some receivers 500, to a text that they dislike.
    pub fn may_be_about_the_text(&self) -> bool {
        let Error::Refused { status, .. } = self else { return false };
        matches!(status.as_u16(), 400..=500) && !matches!(status.as_u16(), 401 | 404 | 408 | 410 | 429)
    }

    fn is_broken_connection(&self) -> bool {
        matches!(self, Error::Connection(outbound::Error::Http(_)))
    }
}

#[derive(Clone)]
pub struct Webhook {
    url: Uri,
    authorization: Option<String>,
    /// The words of the login, the path and the query.
    secret_words: Vec<String>,
    client: outbound::Client,
}

impl Webhook {
    /// A user and password in the URL are sent as basic authentication.
    pub fn new(url: &str) -> Result<Webhook> {
        const INVALID: &str = "it is not a URL that starts with https:// or http://";
        let mut url = url::Url::parse(url).ok().context(INVALID)?;
        ensure!(matches!(url.scheme(), "http" | "https"), INVALID);

        let login = format!("{}:{}", url.username(), url.password().unwrap_or_default());
        let decoded: Vec<u8> = percent_decode_str(&login).collect();
        let authorization = (login != ":").then(|| format!("Basic {}", STANDARD.encode(decoded)));
        url.set_password(None).and(url.set_username("")).ok().context(INVALID)?;

        let tls = (url.scheme() == "https").then(|| Trust::System.tls_config()).transpose()?;
        let config = outbound::Config {
            tls: tls.map(Arc::new),
            proxy: Proxy::EnvironmentIfPublic,
            reuse: Reuse::Never,
            ..Default::default()
        };
        let url: Uri = url.as_str().parse().ok().context(INVALID)?;
        config.proxy.check(&url)?;

        let secrets = [
            login.as_str(),
            authorization.as_deref().unwrap_or_default(),
            url.path(),
            url.query().unwrap_or_default(),
        ];
        let secret_words = words(&secrets.join(" "));
        Ok(Webhook { url, authorization, secret_words, client: outbound::Client::new(config) })
    }

    pub(crate) async fn post(&self, message: &Message) -> Result<(), Error> {
        // The X- headers choose the fields that ntfy shows. Other receivers ignore them.
        let request = http::Request::post(self.url.clone())
            .header(CONTENT_TYPE, "application/json")
            .header("X-Template", "yes")
            .header("X-Title", "{{.title}}")
            .header("X-Message", "{{.message}}");
        self.send(request, message.body(self.format()).to_string()).await
    }

    pub(crate) async fn get(&self) -> Result<(), Error> {
        self.send(http::Request::get(self.url.clone()), String::new()).await
    }

    /// By the path, because Discord has several hosts. With `/slack` at its end, it takes Slack's format.
    fn format(&self) -> Format {
        match Vec::from_iter(self.url.path().trim_matches('/').split('/'))[..] {
            ["api", "webhooks", id, _] | ["api", _, "webhooks", id, _] if id.parse::<u64>().is_ok() => {
                Format::Discord
            }
            _ => Format::Common,
        }
    }

    async fn send(&self, mut request: http::request::Builder, body: String) -> Result<(), Error> {
        if let Some(authorization) = &self.authorization {
            request = request.header(AUTHORIZATION, authorization.as_bytes());
        }
        let request = request.header(USER_AGENT, "isopod").body(body)?;

        let attempt = || async {
            let sending = self.client.send(request.clone().map(|body| Body::Whole(body.into())));
            Ok(timeout(REQUEST_TIMEOUT, sending).await.map_err(|_| Error::TimedOut)??)
        };
        let response = retry::send(PATIENCE, Error::is_broken_connection, attempt).await?;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }

        let answer =
            timeout(REQUEST_TIMEOUT, Limited::new(response.into_body(), ANSWER_BYTES_MAX).collect()).await;
        let answer = answer.ok().and_then(Result::ok).map(|body| body.to_bytes()).unwrap_or_default();
        Err(Error::Refused { status, reason: self.without_secrets(&String::from_utf8_lossy(&answer)) })
    }

    /// The beginning of an answer. It may repeat the URL, with any escaping, so it is compared word by word.
    fn without_secrets(&self, answer: &str) -> String {
        let is_secret = |word: &str| {
            self.secret_words
                .iter()
                .any(|secret| word == secret || secret.len() > 4 && word.contains(secret.as_str()))
        };

        let mut text = String::new();
        for piece in answer.trim().split_inclusive(is_separator) {
            let (word, separator) = piece.split_at(piece.trim_end_matches(is_separator).len());
            text += if is_secret(&word.to_lowercase()) { "***" } else { word };
            text += &separator.replace(char::is_control, " ");
        }
        text.chars().take(REASON_CHARS_MAX).collect()
    }
}

fn is_separator(character: char) -> bool {
    !character.is_alphanumeric()
}

/// In lower case, both with and without percent-encoding.
fn words(text: &str) -> Vec<String> {
    let both = format!("{text} {}", percent_decode_str(text).decode_utf8_lossy());
    both.split(is_separator).filter(|word| !word.is_empty()).map(str::to_lowercase).collect()
}
