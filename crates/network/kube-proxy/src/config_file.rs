//! `--config`: a KubeProxyConfiguration, whose settings override the flags.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use apimachinery::config_file::{self, Problem};
use component::feature_gates::FeatureGates;
use serde::Deserialize;
use serde_json::Value;

use crate::config::{Flags, HEALTHZ_PORT, METRICS_PORT, duration, socket_address};

const KIND: &str = "KubeProxyConfiguration";
const API_VERSION: &str = "kubeproxy.config.k8s.io/v1alpha1";

/// Upstream's other settings.
const WITHOUT_EFFECT: &[&str] = &[
    "bindAddressHardFail",
    "clientConnection.acceptContentTypes",
    "clientConnection.burst",
    "clientConnection.contentType",
    "clientConnection.qps",
    "configSyncPeriod",
    "enableProfiling",
    "iptables.masqueradeBit",
    "iptables.syncPeriod",
    "ipvs",
    "logging",
    "nftables.masqueradeBit",
    "nftables.syncPeriod",
    "oomScoreAdj",
    "portRange",
    "showHiddenMetricsForVersion",
    "windowsRunAsService",
    "winkernel",
];

/// Empty strings, lists and `false` mean "not set": kubeadm writes every field.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Settings {
    client_connection: ClientConnection,
    hostname_override: String,
    bind_address: String,
    healthz_bind_address: String,
    metrics_bind_address: String,
    mode: String,
    iptables: Rules,
    nftables: Rules,
    detect_local_mode: String,
    detect_local: DetectLocal,
    #[serde(rename = "clusterCIDR")]
    cluster_cidr: String,
    node_port_addresses: Vec<String>,
    conntrack: Conntrack,
    feature_gates: Option<BTreeMap<String, bool>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct ClientConnection {
    kubeconfig: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Rules {
    masquerade_all: bool,
    localhost_node_ports: Option<bool>,
    min_sync_period: Option<GoDuration>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct DetectLocal {
    bridge_interface: String,
    interface_name_prefix: String,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Conntrack {
    max_per_core: Option<u32>,
    min: Option<u32>,
    tcp_established_timeout: Option<GoDuration>,
    tcp_close_wait_timeout: Option<GoDuration>,
    tcp_be_liberal: Option<bool>,
    udp_timeout: Option<GoDuration>,
    udp_stream_timeout: Option<GoDuration>,
}

#[derive(Deserialize)]
#[serde(try_from = "String")]
struct GoDuration(Duration);

impl TryFrom<String> for GoDuration {
    type Error = String;

    fn try_from(text: String) -> Result<GoDuration, String> {
        duration(&text).map(GoDuration)
    }
}

impl Flags {
    /// Applies the file of `--config`, if there is one, and logs its warnings.
    pub fn read_config_file(&mut self) -> Result<()> {
        let Some(path) = self.config.take() else { return Ok(()) };
        let warnings = std::fs::read(&path).map_err(Into::into).and_then(|bytes| apply(&bytes, self));
        for warning in warnings.with_context(|| format!("--config {}", path.display()))? {
            tracing::warn!("kube-proxy config file {}: {warning}", path.display());
        }
        Ok(())
    }
}

/// Returns warnings.
fn apply(bytes: &[u8], flags: &mut Flags) -> Result<Vec<Problem>> {
    let mut file = config_file::read(bytes)?;
    let (kind, version) = (file.text("kind"), file.text("apiVersion"));
    ensure!(kind == KIND, "kind is {kind:?}, not {KIND}");
    ensure!(version == API_VERSION, "apiVersion is {version:?}, not {API_VERSION}");
    let decoded = file.decode::<Settings>()?;
    decoded.value.override_flags(flags)?;
    let mut warnings = std::mem::take(&mut file.repeated);
    let message = "only the first document is read";
    warnings.extend(file.next_document.map(|line| Problem {
        line,
        field: String::new(),
        message: message.into(),
    }));
    for mut problem in decoded.unknown {
        if WITHOUT_EFFECT.contains(&problem.field.as_str()) {
            if is_zero(problem.field.split('.').fold(&file.value, |value, name| &value[name])) {
                continue;
            }
            problem.message = "this setting has no effect: this kube-proxy does not support it".to_owned();
        }
        warnings.push(problem);
    }
    Ok(warnings)
}

impl Settings {
    fn override_flags(self, flags: &mut Flags) -> Result<()> {
        fn set<T>(flag: &mut T, value: Option<impl Into<T>>) {
            if let Some(value) = value {
                *flag = value.into();
            }
        }
        let given = |text: String| (!text.is_empty()).then_some(text);
        set(&mut flags.kubeconfig, given(self.client_connection.kubeconfig).map(PathBuf::from));
        // All nodes share the file, so here the flag wins.
        flags.hostname_override = flags.hostname_override.take().or(given(self.hostname_override));
        if let Some(text) = given(self.bind_address) {
            let address: IpAddr = text.parse().with_context(|| format!("bindAddress {text:?}"))?;
            flags.bind_address = Some(address);
            if address.is_ipv6() {
                flags.healthz_bind_address =
                    SocketAddr::from((Ipv6Addr::UNSPECIFIED, HEALTHZ_PORT)).to_string();
                flags.metrics_bind_address =
                    SocketAddr::from((Ipv6Addr::LOCALHOST, METRICS_PORT)).to_string();
            }
        }
        for (flag, field, text, port) in [
            (&mut flags.healthz_bind_address, "healthzBindAddress", self.healthz_bind_address, HEALTHZ_PORT),
            (&mut flags.metrics_bind_address, "metricsBindAddress", self.metrics_bind_address, METRICS_PORT),
        ] {
            let Some(text) = given(text) else { continue };
            let address = socket_address(&text, port);
            *flag = address.with_context(|| format!("{field} {text:?}"))?.to_string();
        }
        if let Some(text) = given(self.cluster_cidr) {
            let cidrs: Result<_, _> = text.split(',').map(|cidr| cidr.trim().parse()).collect();
            flags.cluster_cidr = cidrs.with_context(|| format!("clusterCIDR {text:?}"))?;
        }
        set(&mut flags.detect_local_mode, given(self.detect_local_mode));
        set(&mut flags.pod_bridge_interface, given(self.detect_local.bridge_interface));
        set(&mut flags.pod_interface_name_prefix, given(self.detect_local.interface_name_prefix));
        set(&mut flags.nodeport_addresses, Some(self.node_port_addresses).filter(|list| !list.is_empty()));

        set(&mut flags.iptables_localhost_nodeports, self.iptables.localhost_node_ports);
        // Without a mode, upstream uses iptables, so such files have their settings there.
        let rules = if self.mode == "nftables" { self.nftables } else { self.iptables };
        set(&mut flags.proxy_mode, given(self.mode));
        flags.masquerade_all |= rules.masquerade_all;
        let duration = |value: Option<GoDuration>| value.map(|value| value.0);
        set(&mut flags.iptables_min_sync_period, duration(rules.min_sync_period).filter(|d| !d.is_zero()));

        flags.feature_gates.extend(FeatureGates::of_field(&self.feature_gates.unwrap_or_default()).lists);

        let conntrack = self.conntrack;
        set(&mut flags.conntrack_max_per_core, conntrack.max_per_core);
        set(&mut flags.conntrack_min, conntrack.min);
        set(&mut flags.conntrack_tcp_timeout_established, duration(conntrack.tcp_established_timeout));
        set(&mut flags.conntrack_tcp_timeout_close_wait, duration(conntrack.tcp_close_wait_timeout));
        set(&mut flags.conntrack_udp_timeout, duration(conntrack.udp_timeout));
        set(&mut flags.conntrack_udp_timeout_stream, duration(conntrack.udp_stream_timeout));
        set(&mut flags.conntrack_tcp_be_liberal, conntrack.tcp_be_liberal);
        Ok(())
    }
}

fn is_zero(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(set) => !set,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => matches!(text.as_str(), "" | "0" | "0s"),
        Value::Array(items) => items.is_empty(),
        Value::Object(members) => members.values().all(is_zero),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::tests::flags;

    fn file(settings: &str) -> String {
        format!("apiVersion: {API_VERSION}\nkind: {KIND}\n{settings}\n")
    }

    fn warnings(bytes: &[u8]) -> Result<Vec<String>> {
        Ok(apply(bytes, &mut flags(""))?.iter().map(Problem::to_string).collect())
    }

    #[test]
    fn settings_equal_their_flags() {
        for (line, settings, want) in [
            ("", "clientConnection: {kubeconfig: /k}", "--kubeconfig=/k"),
            ("", "hostnameOverride: a", "--hostname-override=a"),
            ("--hostname-override=b", "hostnameOverride: a", "--hostname-override=b"),
            (
                "--cluster-cidr=10.1.0.0/16",
                "clusterCIDR: 10.2.0.0/16, fd00::/48",
                "--cluster-cidr=10.2.0.0/16,fd00::/48",
            ),
            ("--cluster-cidr=10.1.0.0/16", "clusterCIDR: ''", "--cluster-cidr=10.1.0.0/16"),
            ("", "bindAddress: 192.0.2.1", "--bind-address=192.0.2.1"),
            (
                "",
                "bindAddress: '::'",
                "--bind-address=:: --healthz-bind-address=[::]:10256 --metrics-bind-address=[::1]:10249",
            ),
            ("", "metricsBindAddress: 0.0.0.0", "--metrics-bind-address=0.0.0.0:10249"),
            ("", "healthzBindAddress: '[::1]:80'", "--healthz-bind-address=[::1]:80"),
            ("", "featureGates: {WatchList: false}", "--feature-gates=WatchList=false"),
            ("", "featureGates: null", ""),
            ("", "mode: ipvs", "--proxy-mode=ipvs"),
            ("", "nodePortAddresses: [primary]", "--nodeport-addresses=primary"),
            ("", "iptables: {localhostNodePorts: false}", "--iptables-localhost-nodeports=false"),
            (
                "",
                "iptables: {masqueradeAll: true, minSyncPeriod: 1s}",
                "--masquerade-all --iptables-min-sync-period=1s",
            ),
            ("", "mode: nftables\niptables: {masqueradeAll: true}\nnftables: {minSyncPeriod: 0s}", ""),
            ("", "mode: nftables\nnftables: {masqueradeAll: true}", "--masquerade-all"),
            (
                "",
                "detectLocalMode: BridgeInterface\ndetectLocal: {bridgeInterface: br0, interfaceNamePrefix: veth}",
                "--detect-local-mode=BridgeInterface --pod-bridge-interface=br0 --pod-interface-name-prefix=veth",
            ),
            (
                "",
                "conntrack: {maxPerCore: 0, min: 5, tcpBeLiberal: false}",
                "--conntrack-max-per-core=0 --conntrack-min=5 --conntrack-tcp-be-liberal=false",
            ),
            (
                "",
                "conntrack: {tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 1m, udpTimeout: 2s, udpStreamTimeout: 3s}",
                "--conntrack-tcp-timeout-established=0s --conntrack-tcp-timeout-close-wait=1m \
                 --conntrack-udp-timeout=2s --conntrack-udp-timeout-stream=3s",
            ),
        ] {
            let mut got = flags(line);
            assert_eq!(apply(file(settings).as_bytes(), &mut got).unwrap(), [], "{settings}");
            assert_eq!(format!("{got:?}"), format!("{:?}", flags(want)), "{settings}");
        }
    }

    #[test]
    fn settings_without_effect_are_reported_unless_they_are_zero() {
        let zero = "configSyncPeriod: 0s\noomScoreAdj: null\nclientConnection: {qps: 0, contentType: ''}\n\
                    logging: {options: {json: {infoBufferSize: '0'}}}\nipvs: {excludeCIDRs: [], strictARP: false}";
        for (settings, want) in [
            (zero, None),
            (
                "ipvs: {strictARP: true}",
                Some("line 3: ipvs: this setting has no effect: this kube-proxy does not support it"),
            ),
            ("clusterCidr: ''", Some("line 3: clusterCidr: unknown field")),
            ("---\nmode: ipvs", Some("only the first document is read")),
        ] {
            let got = warnings(file(settings).as_bytes()).unwrap();
            assert_eq!(got.len(), usize::from(want.is_some()), "{got:?}");
            assert!(want.is_none_or(|want| got[0].ends_with(want)), "{got:?}");
        }
    }

    #[test]
    fn errors_name_their_cause() {
        for (text, want) in [
            (String::new(), "kind is \"\", not KubeProxyConfiguration"),
            (file("").replace("v1alpha1", "v2"), "apiVersion is \"kubeproxy.config.k8s.io/v2\""),
            (file("conntrack: {udpTimeout: soon}"), "line 3: conntrack.udpTimeout: "),
            (file("conntrack: {min: -1}"), "line 3: conntrack.min: "),
            (file("clusterCIDR: 10.0.0.0"), "clusterCIDR \"10.0.0.0\""),
            (file("metricsBindAddress: localhost"), "metricsBindAddress \"localhost\""),
        ] {
            let error = warnings(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(want), "{error}");
        }
    }

    #[test]
    fn a_file_saved_on_windows_is_read() {
        let text = format!("\u{feff}{}", file("hostnameOverride: a")).replace('\n', "\r\n");
        let mut got = flags("");
        apply(&text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>(), &mut got).unwrap();
        assert_eq!(got.into_config("host").unwrap().node_name, "a");
    }
}
