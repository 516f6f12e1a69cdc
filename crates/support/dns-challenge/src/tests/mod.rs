mod providers;
mod servers;

use std::time::Duration;

use self::providers::{TOKEN, Values};
use self::servers::Servers;
use crate::{Config, Place, Solver, Transport};

/// The home resolver. It overrides `example.test`, with all its records.
const HOME: &str = "test NS ns.nic.test; org NS ns.nic.test; ns.nic.test A 2; \
    example.test SOA; example.test NS router.example.test; *.example.test A 1";
const TOP_LEVEL: &str = "test SOA; org SOA; \
    example.test NS ns1.example.test; ns1.example.test A 3; \
    other.test NS ns2.example.test; duckdns.org NS ns2.example.test";
const PRIMARY: &str = "example.test SOA; example.test NS ns1.example.test; example.test NS ns2.example.test; \
    ns1.example.test A 3; ns2.example.test A 4; *.example.test CNAME lab.duckdns.org; \
    _acme-challenge.moved.example.test CNAME proof.acme.other.test; \
    _acme-challenge.loop.example.test CNAME _acme-challenge.loop.example.test";
const SECONDARY: &str = "example.test SOA; other.test SOA; acme.other.test SOA; duckdns.org SOA";
const CHALLENGE: &str = "_acme-challenge.example.test";

async fn internet() -> Servers {
    Servers::start(&[HOME, TOP_LEVEL, PRIMARY, SECONDARY]).await
}

fn read(transport: Transport, port: u16, entries: &str) -> anyhow::Result<Solver> {
    let config = Config {
        transport,
        port,
        propagation_timeout: Duration::from_millis(100),
        poll_interval: Duration::from_millis(10),
    };
    let entries = entries.split(';').filter_map(|entry| entry.split_once('='));
    Solver::new(config, entries.map(|(key, value)| (key.to_owned(), value.into())).collect())
}

/// With the home resolver, and values that end in a newline as if they came from files.
fn solver(servers: &Servers, transport: Transport, provider: &str, token: &str) -> Solver {
    let entries =
        format!("provider={provider}\n;token={token}\n;resolvers={}\n;wait-seconds=0\n", servers.address(1));
    read(transport, servers.port, &entries).unwrap()
}

fn show(place: &Place) -> String {
    let servers =
        Vec::from_iter(place.servers.iter().map(|server| server.ip().to_string().replace("127.0.87.", "")));
    format!("{} in {} at {}", place.name, place.zone, servers.join(","))
}

#[tokio::test]
async fn the_public_zone_is_found_although_the_resolver_overrides_it() {
    let servers = internet().await;
    let solver = solver(&servers, providers::unreachable(), "desec", TOKEN);

    for (domain, want) in [
        // The wildcard's alias is no delegation.
        ("example.test", "_acme-challenge.example.test in example.test at 3,4"),
        ("b.example.test", "_acme-challenge.b.example.test in example.test at 3,4"),
        ("moved.example.test", "proof.acme.other.test in acme.other.test at 4"),
    ] {
        assert_eq!(show(&solver.locate(domain).await.unwrap()), want);
    }
    let error = solver.locate("loop.example.test").await.unwrap_err();
    assert!(error.to_string().contains("form a loop"), "{error}");
}

#[tokio::test]
async fn without_a_top_level_domain_the_server_that_takes_updates_is_believed() {
    let home = "example.test SOA; example.test NS router.example.test; *.example.test A 1";
    let servers = Servers::start(&[home, TOP_LEVEL, PRIMARY, SECONDARY]).await;
    let entries = format!(
        "provider=rfc2136;server={};key-name=k;key=a2V5;resolvers={}",
        servers.address(3),
        servers.address(1)
    );
    let solver = read(providers::unreachable(), servers.port, &entries).unwrap();

    let place = solver.locate("example.test").await.unwrap();
    assert_eq!(show(&place), "_acme-challenge.example.test in example.test at 3,4");
}

#[tokio::test]
async fn behind_a_firewall_the_resolver_shows_the_delegation() {
    let servers = Servers::start(&["_acme-challenge.example.test CNAME proof.other.test"]).await;
    let solver = solver(&servers, providers::unreachable(), "desec", TOKEN);

    let place = solver.locate("example.test").await.unwrap();
    assert_eq!(show(&place), "proof.other.test in other.test at ");
    let error = solver.until_served(&place, &[]).await.unwrap_err();
    assert!(error.to_string().contains("cannot be reached"), "{error}");
}

#[tokio::test]
async fn a_record_counts_as_served_only_once_the_secondary_has_all_values() {
    let servers = internet().await;
    let solver = solver(&servers, providers::unreachable(), "desec", TOKEN);
    let place = solver.locate("example.test").await.unwrap();
    let values = ["apex", "wildcard"].map(String::from);

    servers.setter(3, CHALLENGE)(&["theirs", "apex", "wildcard"]);
    servers.setter(4, CHALLENGE)(&["theirs", "apex"]);
    let error = solver.until_served(&place, &values).await.unwrap_err();
    assert!(error.to_string().ends_with("has not reached 127.0.87.4"), "{error}");

    servers.setter(4, CHALLENGE)(&["theirs", "apex", "wildcard"]);
    solver.until_served(&place, &values).await.unwrap();
    assert!(!solver.is_gone(&solver.record(&place, "apex")).await);
    assert!(solver.is_gone(&solver.record(&place, "never")).await);
}

#[tokio::test]
async fn a_served_record_gets_90_seconds_to_spread_unless_the_secret_says_otherwise() {
    let servers = internet().await;
    let entries = format!("provider=desec;token={TOKEN};resolvers={}", servers.address(1));
    let with =
        |more: &str| read(providers::unreachable(), servers.port, &format!("{entries};{more}")).unwrap();
    assert_eq!(with("").spreading_time, Duration::from_secs(90));

    let solver = with("wait-seconds=1");
    let place = solver.locate("example.test").await.unwrap();
    let began = std::time::Instant::now();
    solver.until_served(&place, &[]).await.unwrap();
    assert!(began.elapsed() >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_stored_secret_keeps_its_wait() {
    let entries = include_str!("../../released/secret-entries.txt").replace('\n', ";");
    let solver = read(providers::unreachable(), 53, &entries).unwrap();

    assert_eq!(solver.spreading_time, Duration::from_secs(120));
}

#[tokio::test]
async fn cloudflare_and_desec_hold_two_values_and_keep_those_of_others() {
    let servers = internet().await;
    let mocks: [(&str, fn(Values) -> Transport); 2] =
        [("cloudflare", providers::cloudflare), ("desec", providers::desec)];

    for (provider, mock) in mocks {
        for others in [vec![], vec![r#""theirs""#.to_owned()]] {
            let values = Values::new(others.clone().into());
            let solver = solver(&servers, mock(values.clone()), provider, TOKEN);
            let place = solver.locate("example.test").await.unwrap();
            let [apex, wildcard] = ["apex", "wildcard"].map(|value| solver.record(&place, value));

            for record in [&apex, &wildcard, &apex] {
                solver.add(record).await.unwrap();
            }
            assert_eq!(values.lock()[others.len()..], [r#""apex""#, r#""wildcard""#], "{provider}");

            for record in [&apex, &wildcard, &apex] {
                solver.remove(record).await.unwrap();
            }
            assert_eq!(*values.lock(), others, "{provider}");
        }
    }
}

#[tokio::test]
async fn duckdns_gets_back_the_value_that_ours_displaced_and_keeps_a_newer_one() {
    let servers = internet().await;
    let setter = || servers.setter(4, "_acme-challenge.lab.duckdns.org");
    let solver = solver(&servers, providers::duckdns(setter()), "duckdns", TOKEN);
    let served = async || solver.locate("lab.duckdns.org").await.unwrap().values;

    for others in [&[][..], &["theirs"][..]] {
        setter()(others);
        let place = solver.locate("lab.duckdns.org").await.unwrap();
        solver.add(&solver.trial_record(&place)).await.unwrap();
        assert_eq!(served().await, others);

        let [apex, wildcard] = ["apex", "wildcard"].map(|value| solver.record(&place, value));
        solver.add(&apex).await.unwrap();
        solver.add(&wildcard).await.unwrap();
        solver.remove(&apex).await.unwrap();
        assert_eq!(served().await, ["wildcard"]);
        solver.remove(&wildcard).await.unwrap();
        assert_eq!(served().await, others);

        solver.add(&apex).await.unwrap();
        setter()(&["newer"]);
        solver.remove(&apex).await.unwrap();
        assert_eq!(served().await, ["newer"]);
    }

    let error = solver.locate("example.test").await.unwrap_err();
    assert!(error.to_string().contains("is not below duckdns.org"), "{error}");
}

#[tokio::test]
async fn one_failed_request_does_not_fail_a_change() {
    let servers = internet().await;
    let transport = providers::failing_once(providers::duckdns(|_| {}));
    let solver = solver(&servers, transport, "duckdns", TOKEN);

    let place = solver.locate("lab.duckdns.org").await.unwrap();
    solver.add(&solver.record(&place, "apex")).await.unwrap();
}

#[tokio::test]
async fn a_failure_says_why_and_repeats_no_token() {
    let servers = internet().await;
    for (provider, transport, domain, want) in [
        (
            "cloudflare",
            providers::cloudflare(Values::default()),
            "example.test",
            "403: invalid: Bearer [hidden]",
        ),
        ("desec", providers::desec(Values::default()), "example.test", "403: invalid: Token [hidden]"),
        ("duckdns", providers::duckdns(|_| {}), "lab.duckdns.org", "KO"),
        ("duckdns", providers::unreachable(), "lab.duckdns.org", "token=[hidden]&txt=: no route"),
    ] {
        let solver = solver(&servers, transport, provider, "not+the+right/one");
        let record = solver.trial_record(&solver.locate(domain).await.unwrap());

        let error = format!("{:?}", solver.add(&record).await.unwrap_err());
        assert!(error.contains(want) && !error.contains("right"), "{error}");
    }
}

#[test]
fn a_faulty_secret_is_explained_without_quoting_a_value() {
    for (entries, want) in [
        ("token=SECRET", "provider must be cloudflare, "),
        ("provider=SECRET", "provider must be cloudflare, "),
        ("provider=cloudflare;token=\n", "token is missing or empty"),
        ("provider=cloudflare;token=Bearer SECRET", "token has a space"),
        ("provider=cloudflare;token=SECRET;email=SECRET", "takes no entry email"),
        ("provider=desec;token=SECRET;resolvers=SECRET", "not a list of IP addresses"),
        ("provider=desec;token=SECRET;wait-seconds=SECRET", "not a number from 0 to 300"),
        ("provider=desec;token=SECRET;wait-seconds=301", "not a number from 0 to 300"),
        ("provider=porkbun;token=SECRET", "secret is missing"),
        ("provider=rfc2136;server=ns;key-name=k;key=SECRET!", "key is not base64"),
        ("provider=rfc2136;server=ns;key-name=k;key=a2V5;algorithm=SECRET", "is not hmac-sha256"),
    ] {
        let error = format!("{:#}", read(providers::unreachable(), 53, entries).err().expect(entries));
        assert!(error.contains(want) && !error.contains("SECRET"), "{error}");
    }
}
