//! Reloads the JWT issuers when their configuration file changes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use apimachinery::field_path::Path;
use apimachinery::status::FieldError;
use apimachinery::user::UserInfo;
use arc_swap::ArcSwap;

use super::{Context, Issuers, Metrics};
use crate::authentication::configuration::AuthenticationConfiguration;
use crate::authentication::token_error::TokenError;
use crate::config_file::{self, Reloads};
use crate::file_watch::FileWatch;

/// How long a reload waits for the new issuers to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// The active issuers.
pub struct Reloading {
    context: Context,
    current: ArcSwap<Issuers>,
}

impl Reloading {
    /// Issuers that do not change.
    pub fn fixed(config: &AuthenticationConfiguration, context: Context) -> anyhow::Result<Arc<Reloading>> {
        let issuers = Issuers::start(config, &context)?;
        Ok(Arc::new(Reloading { current: ArcSwap::from_pointee(issuers), context }))
    }

    /// See [`Issuers::admits_claims`].
    pub fn admits_claims(&self, token: &str) -> bool {
        self.current.load().admits_claims(token)
    }

    /// Builds the authenticators from a file that was already read, and reloads them when it changes.
    pub fn follow(
        path: PathBuf,
        text: Vec<u8>,
        config: &AuthenticationConfiguration,
        context: Context,
    ) -> anyhow::Result<Arc<Reloading>> {
        let reloads = Reloads::new(
            &context.families,
            [
                "apiserver_authentication_config_controller_automatic_reloads_total",
                "apiserver_authentication_config_controller_automatic_reload_last_timestamp_seconds",
                "apiserver_authentication_config_controller_last_config_info",
            ],
            &text,
        );
        // Start watching now, so that no change is missed.
        let watch = FileWatch::new(&path);
        let anonymous = config.anonymous.clone();
        let this = Reloading::fixed(config, context)?;
        let follower = this.clone();
        this.context.tasks.spawn(async move {
            let mut last_content = text;
            loop {
                watch.changed().await;
                let text = match tokio::fs::read(watch.path()).await {
                    Ok(text) if text == last_content => continue,
                    Ok(text) => text,
                    Err(error) => {
                        tracing::error!(
                            path = %watch.path().display(),
                            %error,
                            "failed to read the authentication config file; keeping the previous \
                             configuration"
                        );
                        reloads.failed();
                        continue;
                    }
                };
                let config = AuthenticationConfiguration::parse(&text).and_then(|config| {
                    let mut errors = config.validate(&follower.context.own_issuers);
                    if config.anonymous != anonymous {
                        let path = Path::new("anonymous");
                        errors.push(FieldError::forbidden(&path, "changed from initial configuration file"));
                    }
                    config_file::aggregate(&errors).map(|()| config)
                });
                match config {
                    Err(error) => {
                        tracing::error!(
                            path = %watch.path().display(),
                            error = format!("{error:#}"),
                            "the authentication config file is invalid; keeping the previous configuration"
                        );
                        reloads.failed();
                        // Retrying the same content would fail again.
                        last_content = text;
                    }
                    Ok(config) => match follower.replace(&config).await {
                        Ok(()) => {
                            tracing::info!("reloaded authentication config");
                            reloads.succeeded(&text);
                            last_content = text;
                        }
                        Err(error) => {
                            tracing::error!(
                                path = %watch.path().display(),
                                error = format!("{error:#}"),
                                "failed to apply the authentication config file; keeping the previous \
                                 configuration"
                            );
                            reloads.failed();
                        }
                    },
                }
            }
        });
        Ok(this)
    }

    async fn replace(&self, config: &AuthenticationConfiguration) -> anyhow::Result<()> {
        let fresh = Issuers::start(config, &self.context).context("the new issuers")?;
        fresh.ready(READY_TIMEOUT).await?;
        let kept: Vec<String> = fresh.urls().map(str::to_owned).collect();
        let old = self.current.swap(Arc::new(fresh));
        for gone in old.urls().filter(|url| !kept.iter().any(|k| k == url)) {
            Metrics::new(&self.context.families, gone, crate::server_id::hash()).forget();
        }
        Ok(())
    }

    /// Authenticates a token; `None` if it is not from a configured issuer.
    pub async fn authenticate(&self, token: &str) -> Result<Option<UserInfo>, TokenError> {
        let issuers = self.current.load_full();
        issuers.authenticate(token).await
    }
}
