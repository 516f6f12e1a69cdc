//! Applies flags to a configuration: either all of them, or only those set on the command line, on top of an existing configuration.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{bail, ensure};
use api::features::Features;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command, FromArgMatches as _};
use component::accepted::AcceptedByAll;
use component::feature_gates::FeatureGates;
use private_key::tls::Pem;

use super::{
    Accepted, AdmissionFlags, AuditFlags, AuthenticationFlags, AuthorizationFlags, EncryptionFlags, Flags,
    port_range, read, read_file, read_text, runtime_config,
};
use crate::authorization::Mode;
use crate::config::Config;
use crate::http::browsers::Browsers;
use crate::security::{Authentication, Config as Security};

type Set = fn(&Flags, &mut Config) -> anyhow::Result<()>;

macro_rules! settings {
    ($($field:ident => |$flags:ident, $config:ident| $set:expr),* $(,)?) => {
        &[$((stringify!($field), |$flags: &Flags, $config: &mut Config| {
            $set;
            Ok(())
        })),*]
    };
}

/// The independent flags, by field name, each with its setter.
const SETTINGS: &[(&str, Set)] = settings! {
    bind_address => |f, c| c.bind_address = f.bind_address,
    advertise_address => |f, c| if let Some(address) = f.advertise_address { c.security.advertise_address = address },
    secure_port => |f, c| c.secure_port = f.secure_port,
    tls_min_version => |f, c| c.tls_min_version = f.tls_min_version,
    tls_cipher_suites => |f, c| c.tls_cipher_suites = f.tls_cipher_suites.clone(),
    client_ca_file => |f, c| c.security.client_ca = read("--client-ca-file", &f.client_ca_file)?,
    service_cluster_ip_range => |f, c| c.security.service_cidrs = f.service_cluster_ip_range.clone(),
    service_node_port_range => |f, c| c.security.node_ports = port_range(&f.service_node_port_range)?,
    kubernetes_service_node_port => |f, c| c.security.kubernetes_service_node_port = f.kubernetes_service_node_port,
    tls_sni_cert_key => |f, c| c.named_certificates = f.connections.named_certificates()?,
    cors_allowed_origins => |f, c| c.browsers = f.browsers()?,
    strict_transport_security_directives => |f, c| c.browsers = f.browsers()?,
    goaway_chance => |f, c| c.goaway_chance = f.connections.goaway_chance()?,
    service_account_issuer => |f, c| c.security.service_account_issuers = f.service_account_issuer.clone(),
    service_account_key_file => |f, c| c.security.service_account_keys =
        f.service_account_key_file.iter().map(|path| read_file("--service-account-key-file", path))
            .collect::<Result<_, _>>()?,
    service_account_signing_key_file => |f, c| c.security.service_account_signing_key =
        read("--service-account-signing-key-file", &f.service_account_signing_key_file)?,
    service_account_jwks_uri => |f, c| c.security.service_account_jwks_uri = f.service_account_jwks_uri.clone(),
    service_account_max_token_expiration => |f, c| c.security.service_account_max_token_expiration_seconds =
        token_lifetime(f.service_account_max_token_expiration)?,
    service_account_extend_token_expiration => |f, c| c.security.service_account_extend_token_expiration =
        f.service_account_extend_token_expiration,
    api_audiences => |f, c| c.security.api_audiences = f.api_audiences.clone(),
    default_not_ready_toleration_seconds => |f, c| c.security.toleration_seconds.not_ready =
        f.default_not_ready_toleration_seconds,
    default_unreachable_toleration_seconds => |f, c| c.security.toleration_seconds.unreachable =
        f.default_unreachable_toleration_seconds,
    token_auth_file => |f, c| c.security.tokens =
        f.token_auth_file.as_deref().map(|path| read_text("--token-auth-file", path)).transpose()?,
    requestheader_client_ca_file => |f, c| c.security.request_header_ca =
        read("--requestheader-client-ca-file", &f.requestheader_client_ca_file)?,
    requestheader_allowed_names => |f, c| c.security.request_header.allowed_names =
        f.requestheader_allowed_names.clone(),
    requestheader_username_headers => |f, c|
        c.security.request_header.username_headers = f.requestheader_username_headers.clone(),
    requestheader_uid_headers => |f, c|
        c.security.request_header.uid_headers = f.requestheader_uid_headers.clone(),
    requestheader_group_headers => |f, c|
        c.security.request_header.group_headers = f.requestheader_group_headers.clone(),
    requestheader_extra_headers_prefix => |f, c|
        c.security.request_header.extra_header_prefixes = f.requestheader_extra_headers_prefix.clone(),
    proxy_client_cert_file => |f, c| c.security.proxy_client_certificate =
        read("--proxy-client-cert-file", &f.proxy_client_cert_file)?,
    proxy_client_key_file => |f, c| c.security.proxy_client_key =
        read("--proxy-client-key-file", &f.proxy_client_key_file)?,
    kubelet_client_certificate => |f, c| c.kubelet.certificate =
        read("--kubelet-client-certificate", &f.kubelet_client_certificate)?,
    kubelet_client_key => |f, c| c.kubelet.key = read("--kubelet-client-key", &f.kubelet_client_key)?,
    kubelet_certificate_authority => |f, c| c.kubelet.ca =
        read("--kubelet-certificate-authority", &f.kubelet_certificate_authority)?,
    kubelet_preferred_address_types => |f, c| c.kubelet.address_types = f.kubelet_preferred_address_types.clone(),
    runtime_config => |f, c| c.runtime_config = runtime_config(&f.runtime_config)?,
    enable_bootstrap_token_auth => |f, c| c.security.bootstrap_tokens = f.enable_bootstrap_token_auth,
    enable_priority_and_fairness => |f, c| c.flow_control.enabled = f.enable_priority_and_fairness,
    max_requests_inflight => |f, c| c.flow_control.reading_max = f.max_requests_inflight,
    max_mutating_requests_inflight => |f, c| c.flow_control.writing_max = f.max_mutating_requests_inflight,
    request_timeout => |f, c| c.request_timeout = f.request_timeout,
    event_ttl => |f, c| c.event_ttl = f.event_ttl,
    shutdown_delay_duration => |f, c| c.shutdown_delay = f.shutdown_delay_duration,
};

fn token_lifetime(limit: Duration) -> anyhow::Result<Option<i64>> {
    const RANGE: std::ops::RangeInclusive<u64> = 3600..=1 << 32;
    let seconds = limit.as_secs();
    ensure!(
        limit.is_zero() || RANGE.contains(&seconds),
        "the service-account-max-token-expiration must be between 1 hour and 2^32 seconds"
    );
    Ok((!limit.is_zero()).then_some(seconds as i64))
}

/// Whether a flag is one of `A`'s.
fn belongs<A: Args>(field: &str) -> bool {
    A::augment_args(Command::new("")).get_arguments().any(|flag| flag.get_id() == field)
}

/// Whether a flag is applied as part of a group, or has no effect.
fn applies_with_others(field: &str) -> bool {
    matches!(field, "anonymous_auth" | "tls_cert_file" | "tls_private_key_file")
        || belongs::<AdmissionFlags>(field)
        || belongs::<Accepted>(field)
        || belongs::<AcceptedByAll>(field)
        || belongs::<FeatureGates>(field)
        || belongs::<EncryptionFlags>(field)
        || belongs::<AuditFlags>(field)
        || belongs::<AuthenticationFlags>(field)
        || belongs::<AuthorizationFlags>(field)
}

impl Flags {
    /// Fills in `config`; the caller sets the store and the serving certificate.
    pub fn apply(&self, config: &mut Config) -> anyhow::Result<()> {
        for (_, set) in SETTINGS {
            set(self, config)?;
        }
        config.http2_streams_max = self.http2_streams.0.unwrap_or(config.http2_streams_max);
        config.encryption = self.encryption.config()?;
        config.audit = self.audit.config()?;
        self.admission.apply(&mut config.security)?;
        self.apply_authentication(&mut config.security)?;
        self.apply_feature_gates(&mut config.security);
        self.authorization.apply(&["AlwaysAllow"], &mut config.security)?;
        forbid_anonymous_everything(&mut config.security);
        self.check_key_pairs(config)?;
        check_front_proxy(&config.security)
    }

    /// Loads the certificates and keys that the flags have put into `config`, so that an error names the flag and file.
    fn check_key_pairs(&self, config: &Config) -> anyhow::Result<()> {
        let security = &config.security;
        let pairs = [
            given("--tls-cert-file", &self.tls_cert_file, Some(&config.tls_certificate)).zip(given(
                "--tls-private-key-file",
                &self.tls_private_key_file,
                Some(&config.tls_key),
            )),
            given(
                "--kubelet-client-certificate",
                &self.kubelet_client_certificate,
                config.kubelet.certificate.as_ref(),
            )
            .zip(given(
                "--kubelet-client-key",
                &self.kubelet_client_key,
                config.kubelet.key.as_ref(),
            )),
            given(
                "--proxy-client-cert-file",
                &self.proxy_client_cert_file,
                security.proxy_client_certificate.as_ref(),
            )
            .zip(given(
                "--proxy-client-key-file",
                &self.proxy_client_key_file,
                security.proxy_client_key.as_ref(),
            )),
        ];

        for (certificate, key) in pairs.iter().flatten() {
            private_key::tls::load(certificate, key)?;
        }
        Ok(())
    }

    fn browsers(&self) -> anyhow::Result<Browsers> {
        let flags = &self.connections;
        Browsers::new(&flags.cors_allowed_origins, &flags.strict_transport_security_directives)
    }

    pub(super) fn apply_authentication(&self, security: &mut Security) -> anyhow::Result<()> {
        security.anonymous = self.anonymous_auth.unwrap_or(true);
        self.authentication.apply(self.anonymous_auth, security)
    }

    /// As [`Flags::apply_authentication`], but keeps the issuers and the webhook unless the flags name others.
    fn amend_authentication(&self, security: &mut Security) -> anyhow::Result<()> {
        let (issuers, webhook) = (security.authentication.take(), security.token_webhook.take());
        self.apply_authentication(security)?;
        security.authentication = security.authentication.take().or(issuers);
        security.token_webhook = security.token_webhook.take().or(webhook);
        if let Some(Authentication::File { config, .. }) = &security.authentication {
            ensure!(
                self.anonymous_auth.is_none() || config.anonymous.is_none(),
                "--anonymous-auth cannot be set when --authentication-config configures anonymous access"
            );
        }
        Ok(())
    }

    fn apply_feature_gates(&self, security: &mut Security) {
        security.group_features = Features::from_gates(|name| self.feature_gates.is_on(name));
        security.granular_claim_status =
            self.feature_gates.is_on("DRAResourceClaimGranularStatusAuthorization");
        security.feature_gates = self.feature_gates.clone();
    }

    /// Fails for flags that [`Flags::apply_given`] would refuse whatever the configuration is.
    pub fn check_given(&self) -> anyhow::Result<()> {
        if let Some(problem) = self.accepted.unsupported().next() {
            bail!(problem);
        }
        port_range(&self.service_node_port_range)?;
        self.admission.apply(&mut Security::default())
    }

    /// The files of the certificates that a server with these flags presents, and of their keys.
    pub fn certificate_files(matches: &ArgMatches) -> anyhow::Result<Vec<PathBuf>> {
        let flags = Flags::from_arg_matches(matches)?;
        let unnamed = [
            flags.tls_cert_file,
            flags.tls_private_key_file,
            flags.kubelet_client_certificate,
            flags.kubelet_client_key,
            flags.proxy_client_cert_file,
            flags.proxy_client_key_file,
        ];
        Ok(unnamed.into_iter().flatten().chain(flags.connections.named_certificate_files()).collect())
    }

    /// Applies only the flags that the command line sets.
    pub fn apply_given(matches: &ArgMatches, config: &mut Config) -> anyhow::Result<()> {
        let flags = Flags::from_arg_matches(matches)?;
        flags.check_given()?;
        match (
            read("--tls-cert-file", &flags.tls_cert_file)?,
            read("--tls-private-key-file", &flags.tls_private_key_file)?,
        ) {
            (Some(certificate), Some(key)) => (config.tls_certificate, config.tls_key) = (certificate, key),
            (None, None) => {}
            _ => bail!("--tls-cert-file and --tls-private-key-file must be set together"),
        }
        let ids = matches.ids().map(clap::Id::as_str);
        let given: Vec<&str> = ids
            .filter(|id| belongs::<Flags>(id) && matches.value_source(id) == Some(ValueSource::CommandLine))
            .collect();
        let has = |of: fn(&str) -> bool| given.iter().any(|field| of(field));
        for field in &given {
            if let Some((_, set)) = SETTINGS.iter().find(|(name, _)| name == field) {
                set(&flags, config)?;
            } else if !applies_with_others(field) {
                bail!(
                    "--{} cannot be set for the API server embedded in isopod server",
                    field.replace('_', "-")
                );
            }
        }
        config.http2_streams_max = flags.http2_streams.0.unwrap_or(config.http2_streams_max);
        if has(belongs::<EncryptionFlags>) {
            config.encryption = flags.encryption.config()?;
        }
        if has(belongs::<AuditFlags>) {
            config.audit = flags.audit.amend(config.audit.take(), &given)?;
        }
        if has(belongs::<AdmissionFlags>) {
            flags.admission.apply(&mut config.security)?;
        }
        if has(belongs::<AuthenticationFlags>) || given.contains(&"anonymous_auth") {
            flags.amend_authentication(&mut config.security)?;
        }
        if has(belongs::<FeatureGates>) {
            flags.apply_feature_gates(&mut config.security);
        }
        if has(belongs::<AuthorizationFlags>) {
            ensure!(
                config.security.authorization == Security::default().authorization
                    && config.security.authorization_file.is_none(),
                "--authorization-* flags must all be given directly, or all through --kube-apiserver-arg"
            );
            flags.authorization.apply(&["Node", "RBAC"], &mut config.security)?;
        }
        forbid_anonymous_everything(&mut config.security);
        flags.check_key_pairs(config)?;
        check_front_proxy(&config.security)
    }
}

/// The text of the file that a flag names, if the flag is set.
fn given(flag: &str, path: &Option<PathBuf>, text: Option<&Vec<u8>>) -> Option<Pem> {
    Some(Pem::new(format!("{flag} {}", path.as_ref()?.display()), text?.as_slice()))
}

/// Refuses CAs by which every user with a certificate would be a front proxy, free to name any user.
fn check_front_proxy(security: &Security) -> anyhow::Result<()> {
    if let (Some(clients), Some(proxies)) = (&security.client_ca, &security.request_header_ca)
        && security.request_header.allowed_names.is_empty()
    {
        use crate::authentication::configuration::certificates;
        let clients = certificates(clients)?;
        ensure!(
            !certificates(proxies)?.iter().any(|ca| clients.contains(ca)),
            "--requestheader-client-ca-file and --client-ca-file contain overlapping certificates; \
             --requestheader-allowed-names must be specified"
        );
    }
    Ok(())
}

fn forbid_anonymous_everything(security: &mut Security) {
    if security.anonymous
        && security.authorization_file.is_none()
        && security.authorization.modes().contains(&Mode::AlwaysAllow)
    {
        tracing::warn!(
            "anonymous authentication is disabled because --authorization-mode includes AlwaysAllow"
        );
        security.anonymous = false;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// The default configuration after applying `change`.
    fn changed(change: impl FnOnce(&mut Config) -> anyhow::Result<()>) -> anyhow::Result<Config> {
        let directory = tempfile::tempdir().unwrap();
        let disk = Arc::new(etcd::Directory::open(directory.path()).unwrap());
        let store = etcd::Engine::open(disk, etcd::Options::default()).unwrap();
        let mut config = Config::new(Arc::new(store), vec![], vec![]);
        change(&mut config)?;
        Ok(config)
    }

    fn parse(line: &str) -> ArgMatches {
        let command = Flags::augment_args(Command::new("kube-apiserver").no_binary_name(true));
        command.try_get_matches_from(line.split_whitespace()).unwrap()
    }

    #[test]
    fn every_flag_has_an_effect_or_is_the_callers() {
        const CALLERS: &[&str] =
            &["cert_dir", "etcd_servers", "etcd_cafile", "etcd_certfile", "etcd_keyfile", "etcd_prefix"];
        for flag in Flags::augment_args(Command::new("")).get_arguments() {
            let field = flag.get_id().as_str();
            let applies = SETTINGS.iter().any(|(name, _)| *name == field) || applies_with_others(field);
            assert!(applies || CALLERS.contains(&field), "{field} changes nothing");
        }
    }

    #[test]
    fn a_key_of_another_certificate_is_refused_with_both_flags_and_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().display();
        for name in ["a", "b"] {
            let made = fixtures::Certificate::for_hosts(&[name]);
            made.write(format!("{path}/{name}.crt"), format!("{path}/{name}.key"));
        }

        for (certificate, key) in [
            ("--tls-cert-file", "--tls-private-key-file"),
            ("--kubelet-client-certificate", "--kubelet-client-key"),
            ("--proxy-client-cert-file", "--proxy-client-key-file"),
        ] {
            let certificate = format!("{certificate} {path}/a.crt");
            let key = format!("{key} {path}/b.key");
            let matches = parse(&format!("{certificate} {key}"));

            let error = changed(|config| Flags::apply_given(&matches, config)).err().unwrap();

            assert_eq!(error.to_string(), format!("{key} is not the key of {certificate}"));
        }
    }

    #[test]
    fn a_missing_file_is_named_with_its_flag() {
        for flag in [
            "--tls-cert-file",
            "--tls-private-key-file",
            "--kubelet-client-certificate",
            "--kubelet-client-key",
            "--proxy-client-cert-file",
            "--proxy-client-key-file",
            "--client-ca-file",
            "--token-auth-file",
        ] {
            let matches = parse(&format!("{flag} /does/not/exist"));

            let error = changed(|config| Flags::apply_given(&matches, config)).err().unwrap();

            assert_eq!(error.to_string(), format!("read {flag} /does/not/exist"));
        }
    }

    #[test]
    fn takes_the_flags_of_kubeadms_manifest() {
        let line = "--advertise-address=10.0.0.1 --allow-privileged=true --authorization-mode=Node,RBAC \
            --enable-admission-plugins=NodeRestriction --enable-bootstrap-token-auth=true \
            --kubelet-preferred-address-types=InternalIP,ExternalIP,Hostname --requestheader-allowed-names=front-proxy-client \
            --requestheader-extra-headers-prefix=X-Remote-Extra- --requestheader-group-headers=X-Remote-Group \
            --requestheader-username-headers=X-Remote-User --service-cluster-ip-range=10.96.0.0/12 --profiling=false";
        let flags = Flags::from_arg_matches(&parse(line)).unwrap();
        let config = changed(|config| flags.apply(config)).unwrap();
        assert!(config.security.bootstrap_tokens);
        assert_eq!(config.security.request_header.allowed_names, ["front-proxy-client"]);
    }

    #[test]
    fn a_front_proxy_is_believed_only_in_the_headers_that_flags_name() {
        let flags = Flags::from_arg_matches(&parse("--requestheader-username-headers=X-User")).unwrap();
        let options = changed(|config| flags.apply(config)).unwrap().security.request_header;
        assert_eq!(options.username_headers, ["X-User"]);
        assert!(
            [options.uid_headers, options.group_headers, options.extra_header_prefixes].concat().is_empty()
        );
    }

    #[test]
    fn a_ca_of_both_clients_and_front_proxies_needs_allowed_names() {
        let ca = || fixtures::Draft::default().self_signed().pem;
        let (clients, proxies) = (ca(), ca());
        let both = format!("{proxies}{clients}");
        for (bundle, line, valid) in
            [(&proxies, "", true), (&both, "", false), (&both, "--requestheader-allowed-names=p", true)]
        {
            let applied = changed(|config| {
                config.security.client_ca = Some(clients.clone().into_bytes());
                config.security.request_header_ca = Some(bundle.clone().into_bytes());
                Flags::apply_given(&parse(line), config)
            });
            assert_eq!(applied.is_ok(), valid, "{line}");
        }
    }

    #[test]
    fn given_flags_leave_the_rest_of_a_configuration() {
        let config = changed(|config| {
            config.secure_port = 1;
            config.security.tokens = Some("a".to_owned());
            let line = "--event-ttl=2h --default-not-ready-toleration-seconds=20 --max-requests-inflight=7 --v=4 \
                 --feature-gates=WorkloadAwarePreemption=true,DRAResourceClaimGranularStatusAuthorization=false";
            Flags::apply_given(&parse(line), config)
        });
        let config = config.unwrap();
        assert_eq!((config.secure_port, config.security.tokens.as_deref()), (1, Some("a")));
        assert_eq!((config.event_ttl.as_secs(), config.flow_control.reading_max), (7200, 7));
        let seconds = config.security.toleration_seconds;
        assert_eq!((seconds.not_ready, seconds.unreachable), (20, 300));
        assert!(config.security.group_features.preemption && !config.security.group_features.topology);
        assert!(!config.security.granular_claim_status);
        assert!(config.security.authorization.modes().contains(&Mode::Rbac));
        let refused = changed(|config| Flags::apply_given(&parse("--etcd-servers=http://a:1"), config));
        assert!(refused.err().unwrap().to_string().starts_with("--etcd-servers cannot be set"));
    }

    #[test]
    fn given_flags_that_cannot_be_honoured_are_named() {
        for (line, want) in [
            ("--enable-admission-plugins=NodeRestriction,Other", "\"Other\" is unknown"),
            ("--enable-admission-plugins=EventRateLimit", "\"EventRateLimit\" needs an entry"),
            ("--allow-privileged=false", "--allow-privileged=false"),
            ("--service-account-lookup=false", "--service-account-lookup=false"),
            ("--authorization-webhook-version=v1", "--authorization-* flags must all be given"),
        ] {
            let refused = changed(|config| {
                super::super::tests::flags(&["--authorization-mode=RBAC"])
                    .authorization
                    .apply(&[], &mut config.security)?;
                Flags::apply_given(&parse(line), config)
            });
            let error = refused.err().unwrap().to_string();
            assert!(error.contains(want), "{error}");
        }
    }

    #[test]
    fn the_deprecated_list_of_plugins_disables_all_others() {
        let line = "--admission-control=AlwaysPullImages,PodSecurity";
        let security = changed(|config| Flags::apply_given(&parse(line), config)).unwrap().security;
        let is_disabled =
            |name: &str| security.disable_admission_plugins.iter().any(|disabled| disabled == name);
        assert_eq!(["PodSecurity", "Priority"].map(is_disabled), [false, true]);
        assert_eq!(security.enable_admission_plugins, ["AlwaysPullImages", "PodSecurity"]);
    }

    #[test]
    fn hardening_flags_add_to_the_settings_of_the_embedding_server() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, text: &str| {
            let path = directory.path().join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let policy =
            file("policy", "{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: Metadata}]}");
        let own = format!(
            "--audit-policy-file={policy} --audit-log-path=/log --audit-log-maxbackup=7 \
             --oidc-issuer-url=https://issuer.example --oidc-client-id=c"
        );
        let serving = fixtures::Certificate::for_hosts(&["a"]);
        let given = format!(
            "--anonymous-auth=false --audit-log-maxage=30 --profiling=false --service-account-lookup=true \
             --service-account-extend-token-expiration=false --request-timeout=30s --tls-min-version=VersionTLS13 \
             --enable-admission-plugins=AlwaysPullImages --enable-admission-plugins=DenyServiceExternalIPs \
             --tls-cert-file={} --tls-private-key-file={} --kubelet-certificate-authority={}",
            file("crt", &serving.pem),
            file("key", &serving.key_pem),
            file("ca", "authority"),
        );
        let config = changed(|config| {
            Flags::from_arg_matches(&parse(&own))?.apply(config)?;
            Flags::apply_given(&parse(&given), config)
        });
        let Config { security, audit, tls_certificate, kubelet, .. } = config.unwrap();
        let (log, _) = audit.unwrap().log.unwrap();
        assert_eq!((log.path.to_str(), log.age_days_max, log.backups_max), (Some("/log"), 30, 7));
        assert!(!security.anonymous && security.authentication.is_some());
        assert!(!security.service_account_extend_token_expiration);
        assert_eq!(security.enable_admission_plugins, ["AlwaysPullImages", "DenyServiceExternalIPs"]);
        assert_eq!(
            (&*tls_certificate, kubelet.ca.as_deref()),
            (serving.pem.as_bytes(), Some(&b"authority"[..]))
        );
    }
}
