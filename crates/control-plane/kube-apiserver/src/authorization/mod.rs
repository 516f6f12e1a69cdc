//! Authorization: the configured authorizers, in their order. The first that allows or denies decides.

pub mod abac;
pub mod configuration;
pub mod escalation;
pub(crate) mod limited;
pub mod node;
pub mod rbac;
pub mod reviews;
pub mod rule;
pub mod webhook;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::bail;
use apimachinery::clock::Clock;
use apimachinery::user::{SYSTEM_MASTERS, UserInfo};
use arc_swap::ArcSwap;
use async_trait::async_trait;
use futures::FutureExt;

use crate::config_file::Reloads;
use crate::file_watch::FileWatch;
use crate::interfaces::{Authorizer, Decision, RequestInfo};
use crate::metrics::Families;
use crate::tasks::Tasks;
use configuration::AuthorizationConfiguration;
use rule::PolicyRule;

/// A kind of authorizer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    AlwaysAllow,
    AlwaysDeny,
    Abac,
    Webhook,
    Rbac,
    Node,
}

impl Mode {
    pub const ALL: [Mode; 6] =
        [Mode::AlwaysAllow, Mode::AlwaysDeny, Mode::Abac, Mode::Webhook, Mode::Rbac, Mode::Node];

    /// As flags and configurations name it.
    pub fn name(self) -> &'static str {
        match self {
            Mode::AlwaysAllow => "AlwaysAllow",
            Mode::AlwaysDeny => "AlwaysDeny",
            Mode::Abac => "ABAC",
            Mode::Webhook => "Webhook",
            Mode::Rbac => "RBAC",
            Mode::Node => "Node",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("authorization-mode {name:?} is not a valid mode")]
pub struct UnknownMode {
    pub name: String,
}

impl std::str::FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(s: &str) -> Result<Mode, UnknownMode> {
        let found = Mode::ALL.into_iter().find(|m| m.name() == s);
        found.ok_or_else(|| UnknownMode { name: s.to_owned() })
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    Allow,
    /// Denies the request, regardless of later authorizers.
    Deny,
    #[default]
    NoOpinion,
}

/// The decision of one authorizer, or of the whole chain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Opinion {
    pub verdict: Verdict,
    pub reason: String,
    /// The evaluation error, if any.
    pub error: Option<String>,
}

impl Opinion {
    fn new(verdict: Verdict, reason: impl Into<String>) -> Opinion {
        Opinion { verdict, reason: reason.into(), error: None }
    }

    pub fn is_allowed(&self) -> bool {
        self.verdict == Verdict::Allow
    }
}

enum Kind {
    AlwaysAllow,
    AlwaysDeny,
    Abac,
    Node,
    Rbac,
    Webhook(Box<webhook::Webhook>),
}

/// One of the configured authorizers.
struct Step {
    name: String,
    kind: Kind,
    allowed: Arc<AtomicU64>,
    denied: Arc<AtomicU64>,
}

/// The configured authorizers in their order.
struct Steps {
    steps: Vec<Step>,
    /// The index of RBAC, if it can be evaluated first because no earlier authorizer can deny.
    rbac: Option<usize>,
}

/// The dependencies of authorizers.
#[derive(Clone)]
pub struct Context {
    pub clock: Clock,
    pub families: Families,
    pub tasks: Tasks,
}

/// All authorizers.
pub struct Chain {
    steps: ArcSwap<Steps>,
    pub node: node::NodeAuthorizer,
    pub rbac: Arc<rbac::Rbac>,
    abac: Option<abac::Policies>,
    modes: Vec<Mode>,
}

impl Chain {
    /// Builds the authorizers of `config`, given the dependencies of the non-webhook ones.
    pub async fn new(
        config: &AuthorizationConfiguration,
        node: node::NodeAuthorizer,
        rbac: Arc<rbac::Rbac>,
        abac: Option<abac::Policies>,
        context: &Context,
    ) -> anyhow::Result<Chain> {
        let modes = config.modes();
        let steps = steps(config, &modes, context).await?;
        Ok(Chain { steps: ArcSwap::from_pointee(steps), node, rbac, abac, modes })
    }

    /// Builds a chain from modes that need no configuration.
    pub fn of_modes(modes: &[Mode], node: node::NodeAuthorizer, rbac: Arc<rbac::Rbac>) -> Chain {
        let families = Families::default();
        let built_in = modes
            .iter()
            .filter_map(|m| Some(Step::new(built_in(*m)?, *m, &m.name().to_lowercase(), &families)));
        let steps = Steps::new(built_in.collect());
        Chain { steps: ArcSwap::from_pointee(steps), node, rbac, abac: None, modes: modes.to_vec() }
    }

    /// Reloads the configuration when its file changes.
    pub fn follow(self: &Arc<Self>, path: PathBuf, text: Vec<u8>, context: Context) {
        let reloads = Reloads::new(
            &context.families,
            [
                "apiserver_authorization_config_controller_automatic_reloads_total",
                "apiserver_authorization_config_controller_automatic_reload_last_timestamp_seconds",
                "apiserver_authorization_config_controller_last_config_info",
            ],
            &text,
        );
        let watch = FileWatch::new(&path);
        let (this, tasks) = (self.clone(), context.tasks.clone());
        tasks.spawn(async move {
            let mut last_content = text;
            loop {
                watch.changed().await;
                let read = tokio::fs::read(watch.path()).await;
                if read.as_ref().is_ok_and(|text| *text == last_content) {
                    continue;
                }
                let outcome = match read {
                    Ok(text) => {
                        last_content = text;
                        this.replace(&last_content, &context).await
                    }
                    Err(error) => Err(error.into()),
                };
                match outcome {
                    Ok(()) => {
                        tracing::info!("reloaded authorization config");
                        reloads.succeeded(&last_content);
                    }
                    Err(error) => {
                        tracing::error!(
                            path = %watch.path().display(),
                            error = format!("{error:#}"),
                            "failed to reload the authorization config file; keeping the previous \
                             configuration"
                        );
                        reloads.failed();
                    }
                }
            }
        });
    }

    async fn replace(&self, text: &[u8], context: &Context) -> anyhow::Result<()> {
        let config = AuthorizationConfiguration::parse(text)?;
        let modes = config.modes();
        let mut missing: Vec<&str> = self
            .modes
            .iter()
            .filter(|m| **m != Mode::Webhook && !modes.contains(m))
            .map(|m| m.name())
            .collect();
        missing.sort_unstable();
        if !missing.is_empty() {
            bail!("missing required types: [{}]", missing.join(" "));
        }
        let fresh = steps(&config, &self.modes, context).await?;
        self.steps.store(Arc::new(fresh));
        Ok(())
    }

    /// A user's rules in a namespace, and the reasons why the list may be incomplete.
    pub fn rules(&self, user: &UserInfo, namespace: &str) -> (Vec<PolicyRule>, Vec<String>) {
        let all = || {
            let all = || vec!["*".to_owned()];
            let resources =
                PolicyRule { verbs: all(), api_groups: all(), resources: all(), ..PolicyRule::default() };
            [resources, PolicyRule { verbs: all(), non_resource_urls: all(), ..PolicyRule::default() }]
        };
        let (mut rules, mut unknown) = (Vec::new(), Vec::new());
        if user.in_group(SYSTEM_MASTERS) {
            rules.extend(all());
        }
        for step in &self.steps.load().steps {
            match &step.kind {
                Kind::AlwaysAllow => rules.extend(all()),
                Kind::AlwaysDeny => {}
                Kind::Abac => rules.extend(self.abac.iter().flat_map(|p| p.rules(user, namespace))),
                Kind::Rbac => {
                    let (granted, missing) = self.rbac.rules(user, namespace);
                    rules.extend(granted);
                    unknown.extend(missing);
                }
                Kind::Node if node::node_name(user).is_some() => {
                    unknown.push("node authorizer does not support user rule resolution".to_owned());
                }
                Kind::Node => {}
                Kind::Webhook(_) => {
                    unknown.push("webhook authorizer does not support user rule resolution".to_owned());
                }
            }
        }
        (rules, unknown)
    }

    /// The decision of the first authorizer with an opinion. If none has one, the reasons of all, by their names.
    pub async fn decide(&self, user: &UserInfo, request: &RequestInfo) -> Opinion {
        if user.in_group(SYSTEM_MASTERS) {
            return Opinion::new(Verdict::Allow, "");
        }
        let steps = self.steps.load_full();
        let (mut reasons, mut errors) = (Vec::new(), Vec::new());
        for step in &steps.steps {
            let opinion = match &step.kind {
                Kind::Webhook(webhook) => webhook.authorize(user, request).await,
                other => self.evaluate(other, user, request),
            };
            step.count(opinion.verdict);
            match opinion.verdict {
                Verdict::Allow => return Opinion::new(Verdict::Allow, opinion.reason),
                Verdict::Deny => return opinion,
                Verdict::NoOpinion => {}
            }

            errors.extend(opinion.error.filter(|e| !e.is_empty()));
            if !opinion.reason.is_empty() {
                reasons.push(format!("{}: {}", step.name, opinion.reason));
            }
        }
        Opinion { verdict: Verdict::NoOpinion, reason: reasons.join("\n"), error: aggregate(errors) }
    }

    /// Synchronous [`Chain::decide`], for callers that cannot await: CEL expressions and some admission plugins.
    pub fn decide_now(&self, user: &UserInfo, request: &RequestInfo) -> Opinion {
        let pending = self.decide(user, request);
        // Only webhooks can block.
        if self.steps.load().steps.iter().any(|s| matches!(s.kind, Kind::Webhook(_))) {
            return tokio::task::block_in_place(|| tokio::runtime::Handle::current().block_on(pending));
        }
        pending.now_or_never().unwrap_or_default()
    }

    fn evaluate(&self, kind: &Kind, user: &UserInfo, request: &RequestInfo) -> Opinion {
        match kind {
            Kind::AlwaysAllow => Opinion::new(Verdict::Allow, ""),
            Kind::AlwaysDeny => Opinion::new(Verdict::NoOpinion, "Everything is forbidden."),
            Kind::Abac if self.abac.as_ref().is_some_and(|p| p.allow(user, request)) => {
                Opinion::new(Verdict::Allow, "")
            }
            Kind::Abac => Opinion::new(Verdict::NoOpinion, "No policy matched."),
            Kind::Node => match self.node.authorize(user, request) {
                node::Decision::Allow => Opinion::new(Verdict::Allow, ""),
                node::Decision::NoOpinion { reason } => Opinion::new(Verdict::NoOpinion, reason),
                node::Decision::NotANode => Opinion::default(),
            },
            Kind::Rbac => match self.rbac.authorize(user, request) {
                rbac::Verdict::Allowed(reason) => Opinion::new(Verdict::Allow, reason),
                rbac::Verdict::NoOpinion(reason) => Opinion::new(Verdict::NoOpinion, reason),
            },
            Kind::Webhook(_) => Opinion::default(),
        }
    }
}

fn aggregate(errors: Vec<String>) -> Option<String> {
    (!errors.is_empty()).then(|| crate::aggregate::aggregate(&errors))
}

fn built_in(mode: Mode) -> Option<Kind> {
    Some(match mode {
        Mode::AlwaysAllow => Kind::AlwaysAllow,
        Mode::AlwaysDeny => Kind::AlwaysDeny,
        Mode::Abac => Kind::Abac,
        Mode::Rbac => Kind::Rbac,
        Mode::Node => Kind::Node,
        Mode::Webhook => return None,
    })
}

async fn steps(
    config: &AuthorizationConfiguration,
    started_with: &[Mode],
    context: &Context,
) -> anyhow::Result<Steps> {
    let mut steps = Vec::new();
    for authorizer in &config.authorizers {
        let mode: Mode = authorizer.kind.parse().map_err(anyhow::Error::msg)?;
        if matches!(mode, Mode::Abac | Mode::Node | Mode::Rbac) && !started_with.contains(&mode) {
            bail!(
                "authorizer type {} is not allowed if it was not enabled at initial server startup",
                mode.name()
            );
        }
        let name = authorizer.name.as_str();
        let kind = match (built_in(mode), &authorizer.webhook) {
            (Some(kind), _) => kind,
            (None, Some(webhook)) => {
                let (clock, families) = (context.clock.clone(), &context.families);
                Kind::Webhook(Box::new(webhook::Webhook::new(name, webhook, clock, families).await?))
            }
            (None, None) => bail!("authorization-mode Webhook's authorization config file not passed"),
        };
        steps.push(Step::new(kind, mode, name, &context.families));
    }
    Ok(Steps::new(steps))
}

impl Steps {
    fn new(steps: Vec<Step>) -> Steps {
        let rbac = steps.iter().position(|s| matches!(s.kind, Kind::Rbac));
        let denies = |step: &Step| matches!(step.kind, Kind::Webhook(_));
        let rbac = rbac.filter(|at| !steps[..*at].iter().any(denies));
        Steps { steps, rbac }
    }
}

impl Step {
    fn new(kind: Kind, mode: Mode, name: &str, families: &Families) -> Step {
        let decisions = families.counter(
            "apiserver_authorization_decisions_total",
            "Final (allow or deny) decisions, by authorizer.",
            &["type", "name", "decision"],
        );
        let cell = |decision: &str| decisions.cell(&[mode.name(), name, decision]);
        Step { name: name.to_owned(), kind, allowed: cell("allowed"), denied: cell("denied") }
    }

    fn count(&self, verdict: Verdict) {
        match verdict {
            Verdict::Allow => self.allowed.fetch_add(1, Ordering::Relaxed),
            Verdict::Deny => self.denied.fetch_add(1, Ordering::Relaxed),
            Verdict::NoOpinion => return,
        };
    }
}

#[async_trait]
impl Authorizer for Chain {
    async fn authorize(&self, user: &UserInfo, request: &RequestInfo) -> Decision {
        // The common case first, without building the reason.
        if user.in_group(SYSTEM_MASTERS) {
            return Decision::Allow;
        }
        {
            let steps = self.steps.load();
            if let Some(step) = steps.rbac.map(|at| &steps.steps[at])
                && self.rbac.allows(user, request)
            {
                step.count(Verdict::Allow);
                return Decision::Allow;
            }
        }
        self.explain(user, request).await.0
    }

    async fn explain(&self, user: &UserInfo, request: &RequestInfo) -> (Decision, String) {
        match self.decide(user, request).await {
            Opinion { verdict: Verdict::Allow, reason, .. } => (Decision::Allow, reason),
            Opinion { error: Some(why), .. } => (Decision::Failed(why), String::new()),
            Opinion { reason, .. } => (Decision::Deny(reason), String::new()),
        }
    }
}
